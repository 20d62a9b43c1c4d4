"""The demo's default scene: five faults in a row, each told in a short paragraph.

Each fault gets a batch of messages of its own. What the scene says about their way comes from the providers' records.
"""

import contextlib
import json
import sys
import textwrap
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

from smtp_edge.base.monitoring.amounts import join_with_and
from smtp_edge.testing.admin_calls import AdminCalls
from smtp_edge.testing.faults import Faults, HangRule
from smtp_edge.tools.demo.cluster import Cluster, HostPlan
from smtp_edge.tools.demo.cuttable_links import CuttableLinks
from smtp_edge.tools.demo.ledger import Arrival, Ledger, Submission, build_ledger, to_json, to_text
from smtp_edge.tools.demo.relay_watch import find_doubts, read_attempts
from smtp_edge.tools.demo.screen import Screen, format_routes, name_program
from smtp_edge.tools.demo.submit import Submitter
from smtpmesh.admin.v1 import admin_pb2 as pb

MAIN = HostPlan("main")
SECOND = HostPlan("second", cost=10)
THIRD = HostPlan("third", cost=10)
ENTRY = "node A"
"""The node to which the application sends all mail."""
BATCH_COUNT = 20
BATCH_MPS = 5.0
"""The rate of a batch. It is low, so that no mail overflows to a costlier provider."""
WAIT_MAX_S = 60.0
"""How long the scene waits for something to happen, before it says what it has seen."""
CALL_TIMEOUT_S = 15.0
"""How long a node may take to answer. With a lower value, a busy machine leaves the scores out of the story."""
POLL_S = 0.1
WIDTH = 100
INDENT = "   "
COLUMNS = ("next hop", "kind", "state", "reason")
UNRELIABLE = 0.9
"""The reliability below which a provider gets hardly any mail beside a sound one."""


@contextlib.contextmanager
def play(folder: Path, screen: Screen, *, json_output: bool, keep: bool) -> Iterator[bool]:
    """Play the scene. Yield whether every message is accounted for, while the cluster is still up."""
    cluster = Cluster(folder, hosts=(MAIN, SECOND, THIRD), prefix="node")
    calls = AdminCalls({name: relay.admin for name, relay in cluster.relays.items()}, CALL_TIMEOUT_S)
    with contextlib.closing(CuttableLinks()) as link, cluster, contextlib.closing(calls):
        ledger = Tour(cluster, calls, link, screen).tell()
        screen.close()
        if json_output:
            sys.stdout.write(json.dumps(to_json(ledger), indent=2) + "\n")
            sys.stdout.flush()
        screen.say(f"\n{describe_ledger(ledger)}\n")
        if keep:
            cluster.restart(SECOND.name)
            cluster.restart(THIRD.name)
            relay = cluster.relays[ENTRY]
            screen.say(f"Until Ctrl-C, all works again, and {ENTRY} takes mail at 127.0.0.1:{relay.smtp[1]}. Try:")
            screen.say(f"{INDENT}{name_program()} routes --admin {relay.admin}")
        else:
            screen.say(f"To break a cluster yourself:  {name_program()} sandbox")
            screen.say(f"For heavy load and details:   {name_program()} demo --scene mail")
        yield ledger.balanced


class Tour:
    """One run of the scene. `link` carries the connections from `ENTRY` to the provider `MAIN`."""

    def __init__(self, cluster: Cluster, calls: AdminCalls, link: CuttableLinks, screen: Screen) -> None:
        self._cluster = cluster
        self._calls = calls
        self._link = link
        self._screen = screen
        self._sent: list[Submission] = []

    def tell(self) -> Ledger:
        """Start the cluster, play the faults, and return the ledger. Raises ClusterError."""
        cluster = self._cluster
        self._start()
        self._screen.say("\nAt first, everything works.")
        self._report(self._send())
        self._link_breaks()
        self._provider_dies()
        self._provider_becomes_unreliable()
        self._provider_hangs()
        self._everything_fails()
        doubts = find_doubts(read_attempts(cluster.logs()), {plan.hop: name for name, plan in cluster.plans.items()})
        _wait_until(lambda: not self._count_waiting().total())  # a duplicate may still be on its way
        waiting = self._count_waiting().total()
        return build_ledger(self._sent, cluster.arrivals(), kills=cluster.kills, doubts=doubts, waiting=waiting)

    def _start(self) -> None:
        cluster = self._cluster
        introduction = (
            "This demo starts three smtpmesh nodes (A, B and C), and stand-ins for three mail providers: main is the "
            f"cheapest, and second and third cost the same. An application gives mail to {ENTRY}, in batches of "
            f"{BATCH_COUNT} messages. Nothing leaves this machine."
        )
        self._screen.say(textwrap.fill(introduction, WIDTH))
        port = cluster.hosts[MAIN.name].port
        front = cluster.take_port()
        self._link.add(front, port)
        config = cluster.relays[ENTRY].config
        config.write_text(config.read_text("utf-8").replace(f"port = {port}\n", f"port = {front}\n"), "utf-8")
        cluster.start()
        self._calls.await_members()
        self._screen.say(f"You can watch in a browser: {cluster.open_page()}")

    def _link_breaks(self) -> None:
        self._screen.say(f"\n1. The network between {ENTRY} and main breaks.")
        self._say(f"The other nodes have told {ENTRY} that they reach main, so it sends its mail through them.")
        self._link.cut()
        self._report(self._send())
        if view := self._calls.view(ENTRY):
            self._screen.say(f"\n{INDENT}The routing table of {ENTRY} (a host is a provider, and a peer is a node):")
            for line in format_routes(view, COLUMNS):
                brief = line.partition(" (")[0]  # the details of an error would not fit
                self._screen.say(textwrap.fill(INDENT + brief, WIDTH, max_lines=1, placeholder=" ..."))

    def _provider_dies(self) -> None:
        self._screen.say("\n2. The provider main dies.")
        self._say("No node reaches it any more, so the two other providers share the mail.")
        self._cluster.kill(MAIN.name)
        self._report(self._send())

    def _provider_becomes_unreliable(self) -> None:
        self._screen.say("\n3. The provider second becomes unreliable: it answers one message in three with an error.")
        self._say("Those messages go to third at once, and the errors lower the score of second:")
        self._cluster.hosts[SECOND.name].set_faults(Faults(error_interval=3))
        deadline = time.monotonic() + WAIT_MAX_S
        while self._is_reliable(SECOND) and time.monotonic() < deadline:
            self._await_arrival(self._send())
        for hop in self._list_hops(SECOND, THIRD):
            self._say(INDENT + describe_scores(hop))
        self._say("From now on, second gets only an occasional message, which shows when it has recovered.")
        self._report(self._send())

    def _provider_hangs(self) -> None:
        self._screen.say("\n4. Now second recovers, but third hangs: it accepts connections, and then does not answer.")
        self._say("The nodes notice the unusual silence, and take their messages elsewhere.")
        self._cluster.hosts[SECOND.name].set_faults(Faults())
        self._cluster.hosts[THIRD.name].set_faults(Faults(hangs=(HangRule(at="rcpt"),)))
        self._report(self._send())

    def _everything_fails(self) -> None:
        cluster = self._cluster
        self._screen.say("\n5. All providers are down, and then a node crashes.")
        _wait_until(lambda: not self._count_waiting().total())
        cluster.kill(SECOND.name)
        cluster.kill(THIRD.name)
        batch = self._send()
        ((node, count),) = self._count_waiting().most_common(1)
        self._say(f"The cluster still accepts mail, and keeps it on disk. We kill {node}, which has {count} messages.")
        cluster.kill(node)
        self._say("Then we repair the network, and start that node and main again.")
        self._link.heal()
        cluster.hosts[THIRD.name].set_faults(Faults())
        cluster.restart(MAIN.name)
        cluster.restart(node)
        self._report(batch)

    def _send(self) -> list[Submission]:
        """Submit a batch, and return the client's records."""
        target = {ENTRY: self._cluster.relays[ENTRY].smtp}
        clients = Submitter(target, rate_mps=BATCH_MPS, count_max=BATCH_COUNT, prefix=f"m{len(self._sent)}-")
        clients.start()
        clients.join()
        self._sent += clients.submissions()
        return clients.submissions()

    def _report(self, batch: Sequence[Submission]) -> None:
        """Wait for a batch to arrive, and say how it did."""
        self._await_arrival(batch)
        self._say(describe_batch(batch, self._cluster.arrivals()))

    def _await_arrival(self, batch: Sequence[Submission]) -> None:
        wanted = {item.message_id for item in batch}
        _wait_until(lambda: wanted <= {arrival.message_id for arrival in self._cluster.arrivals()})

    def _list_hops(self, *plans: HostPlan) -> list[pb.NextHop]:
        """Return the rows of these providers in the routing table of `ENTRY`, or none if that node does not answer."""
        view = self._calls.view(ENTRY) or pb.RouteEntry()
        return [hop for plan in plans for hop in view.next_hops if hop.hop == plan.hop]

    def _is_reliable(self, plan: HostPlan) -> bool:
        return all(hop.reliability >= UNRELIABLE for hop in self._list_hops(plan))

    def _count_waiting(self) -> Counter[str]:
        return Counter({name: self._calls.waiting(name) or 0 for name in self._cluster.relays})

    def _say(self, text: str) -> None:
        self._screen.say(textwrap.fill(text, WIDTH, initial_indent=INDENT, subsequent_indent=INDENT))


def describe_batch(batch: Sequence[Submission], arrivals: Sequence[Arrival]) -> str:
    """Say which providers have taken a batch, through which nodes, and how long its slowest message has waited."""
    sent_at = {item.message_id: item.submitted_at for item in batch}
    latest_first = sorted(arrivals, key=lambda arrival: -arrival.at)
    firsts = {item.message_id: item for item in latest_first if item.message_id in sent_at}.values()
    if not firsts:
        return f"None of the {len(batch)} messages has arrived."
    hosts = Counter(item.host.removeprefix("smart host ") for item in firsts)
    text = join_with_and(f"{host} took {count}" for host, count in hosts.most_common())
    text = f"Result: {text} of {len(batch)}"
    if detours := Counter(item.relay for item in firsts if item.relay != ENTRY):
        text += f" ({detours.total()} through {' or '.join(sorted(detours))})"
    return f"{text}. Longest wait: {max(item.at - sent_at[item.message_id] for item in firsts):.2f} s."


def describe_scores(hop: pb.NextHop) -> str:
    """Say what a row of the routing table has about a provider's availability and reliability."""
    return f"{hop.label} is {hop.state}, with availability {hop.availability:.0%} and reliability {hop.reliability:.0%}"


def describe_ledger(ledger: Ledger) -> str:
    """Say whether mail was lost. If anything is unusual, return the whole ledger."""
    if not ledger.balanced or ledger.unanswered:
        return to_text(ledger)
    twice = (
        f"{len(ledger.doubled)} arrived twice, because a fault cut off the reply"
        if ledger.doubled
        else "None arrived twice"
    )
    counts = f"the cluster accepted {ledger.accepted} messages, and the providers got all {ledger.delivered} unchanged"
    return f"No mail was lost: {counts}.\n{twice}."


def _wait_until(condition: Callable[[], bool]) -> None:
    deadline = time.monotonic() + WAIT_MAX_S
    while not condition() and time.monotonic() < deadline:
        time.sleep(POLL_S)
