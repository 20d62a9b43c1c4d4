"""The demo's scene `mail`: it sends real mail through a cluster, breaks parts of it, and accounts for every message.

     0 s   three nodes and three smart hosts of 20, 40 and 80 msg/s, as separate processes on loopback
    12 s   kill -9 of the fastest smart host under full load; it comes back 8 s later
    25 s   kill -9 of a node that has mail in its queue; it comes back 4 s later
    31 s   a smart host answers 250 and delivers late, until its canaries make it give way
    then   the clients stop and the queues drain; one node gets a burst
    last   the fastest smart host hangs at RCPT under light load, and the ledger is printed

While the fastest smart host is dead, the demo lowers the load and says so, because the others take only 60 msg/s.
"""

import contextlib
import json
import sys
import time
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

from router.decision import HopState
from smtp_edge.testing.admin_calls import AdminCalls
from smtp_edge.testing.faults import Faults, HangRule
from smtp_edge.testing.log_reader import LogReader
from smtp_edge.tools.demo.cluster import Cluster, HostPlan
from smtp_edge.tools.demo.ledger import Ledger, build_ledger, to_json, to_text
from smtp_edge.tools.demo.relay_watch import DownWatch, find_doubts, measure_reroute, read_attempts
from smtp_edge.tools.demo.screen import DemoSnapshot, Screen, describe_routes, name_program
from smtp_edge.tools.demo.submit import Submitter
lazy from smtpmesh.admin.v1 import admin_pb2 as pb

HOSTS = tuple(
    HostPlan(letter, rate_mps, spread=0.45, per_second_max=round(1.5 * rate_mps))
    for letter, rate_mps in (("A", 20), ("B", 40), ("C", 80))
)
"""The demo's smart hosts. As with real providers, their reply times vary, and they defer mail that comes too fast."""
VICTIM_HOST = "smart host C"
"""The smart host that is killed, and later hangs. It is the fastest one."""
VICTIM_NODE = "node B"
"""The node that is killed with mail in its queue."""
FULL_MPS = 126.0
"""The messages per second that the demo's clients normally submit.

This is 90 % of the smart hosts' total capacity, so that the hosts' shares must follow their capacities.
"""
REDUCED_MPS = 40.0
"""The load while smart host C is dead. It is below the 60 msg/s of the other two, so that the backlog drains."""

WARM_UP_S = 5.0
"""Seconds from the first message until the demo begins to measure each smart host's share of the mail.

The measurement ends when the first process is killed.
"""
KILL_HOST_S = 12.0
"""When `VICTIM_HOST` is killed. This and the following moments count from the first message."""
SLOW_DOWN_S = 14.0
"""When the clients lower their load to `REDUCED_MPS`."""
HOST_BACK_S = 20.0
"""When `VICTIM_HOST` is started again."""
SPEED_UP_S = 22.0
"""When the clients return to `FULL_MPS`."""
KILL_NODE_S = 25.0
"""When `VICTIM_NODE` is killed."""
NODE_BACK_S = 29.0
"""When `VICTIM_NODE` is started again."""
LATE_FROM_S = 31.0
"""When `LATE_HOST` begins to deliver late."""
LATE_HOST = "smart host A"
LATE_BY_S = 3.0
"""Its delay, which is longer than the canaries' timeout."""
CANARY_WAIT_S = 30.0
"""How long the demo waits for the nodes to find that host late, and again for them to take it back."""
CANARY = '[canary]\nto = "canary@check.demo.test"\nfrom = "canary@demo.test"\ninterval_s = 1\ntimeout_s = 2\n'
"""The nodes' settings for canaries, with times that are short enough to watch."""
DRAIN_MAX_S = 15.0
"""How long the demo waits for the queues to become empty."""
BURST_NODE = "node A"
"""The node that gets the burst."""
BURST_COUNT = 840
"""The messages of the burst, for which the smart hosts together need six seconds."""
BURST_MPS = 1000.0
"""The rate at which the burst is submitted, which is far above the smart hosts' capacity."""
CODE_COUNT = 40
"""The messages that are submitted while `VICTIM_HOST` hangs. They last longer than the nodes need to notice it."""
CODE_MPS = 5.0
"""The rate at which those messages are submitted."""
REROUTE_WAIT_S = 5.0
"""How long the demo waits for all nodes to notice that `VICTIM_HOST` is dead."""
QUIET_S = 0.5
"""How long all queues must stay empty before they count as drained."""


@contextlib.contextmanager
def play(folder: Path, screen: Screen, *, json_output: bool, keep: bool) -> Iterator[bool]:
    """Play the scene and print its ledger. Yield whether the ledger balances, while the cluster is still up."""
    with Cluster(folder, hosts=HOSTS, settings=CANARY, prefix="node") as cluster:
        ledger = Story(cluster, screen).tell()
        screen.close()
        _print_ledger(ledger, screen, json_output)
        _print_next(cluster, screen, keep)
        yield ledger.balanced


class Story:
    """One run of the failover scene. Its times count from the first message."""

    def __init__(self, cluster: Cluster, screen: Screen) -> None:
        self._cluster = cluster
        self._screen = screen
        self._rate_mps = FULL_MPS
        self._began = time.monotonic()
        self._began_at = time.time()
        self._readers = [LogReader(name, host.ledger) for name, host in cluster.hosts.items()]
        self._delivered: set[str] = set()
        self._shown_at = self._began

    def tell(self) -> Ledger:
        """Start the cluster, play the whole scene, and return the ledger. Raises ClusterError."""
        say = self._screen.say
        rates = "/".join(f"{plan.rate_mps:.0f}" for plan in self._cluster.plans.values())
        say(f"3 nodes, 3 smart hosts of {rates} msg/s, all on 127.0.0.1; queues and logs in {self._cluster.directory}")
        say("Ctrl-C stops everything. Starting six processes ...")
        started = time.monotonic()
        self._cluster.start()
        self._calls = AdminCalls({name: relay.admin for name, relay in self._cluster.relays.items()})
        try:
            self._calls.await_members()
            say(f"ready after {time.monotonic() - started:.1f} s: every node sees {len(self._cluster.relays)} members")
            say(f"watch it in your browser: {self._cluster.open_page()}")
            self._say_routes("node A")
            targets = self._cluster.submission_targets()
            self._submitter = Submitter(targets, rate_mps=self._rate_mps)
            self._burst = Submitter(
                {BURST_NODE: targets[BURST_NODE]}, rate_mps=BURST_MPS, count_max=BURST_COUNT, prefix="burst"
            )
            self._codes = Submitter(targets, rate_mps=CODE_MPS, count_max=CODE_COUNT, prefix="code")
            self._began = time.monotonic()
            self._began_at = time.time()
            self._shown_at = self._began
            self._submitter.start()
            say(f"clients (smtplib) submit {FULL_MPS:.0f} msg/s to all nodes in turn; no weights are configured")
            self._host_dies()
            self._node_dies()
            self._host_is_late()
            self._burst_arrives()
            self._host_hangs()
            return self._account()
        finally:
            self._calls.close()

    # -- chapters ------------------------------------------------------------------------------------------------------

    def _host_dies(self) -> None:
        hop = self._cluster.plans[VICTIM_HOST].hop
        self._until(KILL_HOST_S)
        watch = DownWatch(self._calls, self._cluster.relays, hop)
        watch.start()
        self._say(f"kill -9 {VICTIM_HOST} (57 % of the capacity)")
        killed_at = self._cluster.kill(VICTIM_HOST)
        watch.finish(REROUTE_WAIT_S)
        self._watched = (watch, killed_at, hop)
        self._say_reroute(watch, killed_at)
        self._until(SLOW_DOWN_S)
        self._set_rate(REDUCED_MPS, "the survivors carry 60")
        self._say_routes("node A")
        self._until(HOST_BACK_S)
        self._cluster.restart(VICTIM_HOST)
        self._say(f"{VICTIM_HOST} is back; the nodes try single messages, then more and more")
        self._until(SPEED_UP_S)
        self._set_rate(FULL_MPS, "as before")

    def _node_dies(self) -> None:
        self._until(KILL_NODE_S)
        waiting = self._calls.waiting(VICTIM_NODE)
        self._cluster.kill(VICTIM_NODE)
        self._say(f"kill -9 {VICTIM_NODE} with {waiting} messages in its queue")
        self._until(NODE_BACK_S)
        self._cluster.restart(VICTIM_NODE)
        self._say(f"{VICTIM_NODE} is back with its queue, and delivers what it had accepted")

    def _host_is_late(self) -> None:
        self._until(LATE_FROM_S)
        self._cluster.hosts[LATE_HOST].set_faults(Faults(late_s=LATE_BY_S, late_share=1))
        self._say(f"{LATE_HOST} answers 250 but delivers {LATE_BY_S:.0f} s later; only canaries can tell")
        is_noticed = self._await_state(HopState.LATE)
        self._say(f"{LATE_HOST} is late, and gives way to the others" if is_noticed else "nothing was noticed")
        self._say_routes(BURST_NODE)
        self._cluster.hosts[LATE_HOST].set_faults(Faults())
        outcome = "is punctual and gets its mail back" if self._await_state(HopState.UP) else "still counts as late"
        self._say(f"{LATE_HOST} {outcome}")

    def _await_state(self, state: HopState) -> bool:
        """Wait until `LATE_HOST` has a state. Return False if that takes longer than `CANARY_WAIT_S`."""
        hop = self._cluster.plans[LATE_HOST].hop
        until_s = self._elapsed_s() + CANARY_WAIT_S
        while self._elapsed_s() < until_s:
            answer: pb.GetRoutesResponse | None = self._calls.call(BURST_NODE, "GetRoutes")
            if answer and any((host.hop, host.state) == (hop, state) for host in answer.hosts):
                return True
            self._until(self._elapsed_s() + 0.25)
        return False

    def _burst_arrives(self) -> None:
        self._submitter.stop()
        self._rate_mps = 0.0
        self._say("the clients stop; waiting for the queues to drain")
        self._drain()
        self._say(f"a newsletter: {BURST_NODE} gets {BURST_COUNT} messages at once")
        self._submit_all(self._burst)
        self._say_routes(BURST_NODE)
        self._drain()

    def _host_hangs(self) -> None:
        host = self._cluster.hosts[VICTIM_HOST]
        host.set_faults(Faults(hangs=(HangRule(at="rcpt"),)))
        self._say(f"{VICTIM_HOST} hangs: it greets, but never answers RCPT; clients submit {CODE_COUNT} login codes")
        self._rate_mps = CODE_MPS
        self._submit_all(self._codes)
        self._rate_mps = 0.0
        self._drain()
        self._say_routes("node A")
        host.set_faults(Faults())

    def _submit_all(self, submitter: Submitter) -> None:
        """Keep the display up to date while some clients submit all their messages."""
        submitter.start()
        while not submitter.join(0.2):
            self._show_if_due()

    def _drain(self) -> None:
        """Wait until all queues have been empty for `QUIET_S`, but no longer than `DRAIN_MAX_S`."""
        deadline = time.monotonic() + DRAIN_MAX_S
        empty_since: float | None = None
        while time.monotonic() < deadline:
            self._show_if_due()
            waiting = [self._calls.waiting(relay) for relay in self._cluster.relays]
            if any(count != 0 for count in waiting):
                empty_since = None
            elif empty_since is None:
                empty_since = time.monotonic()
            elif time.monotonic() - empty_since >= QUIET_S:
                break
            time.sleep(0.1)

    def _account(self) -> Ledger:
        """Build the ledger from the records of the clients and the smart hosts, and from the nodes' logs."""
        cluster = self._cluster
        attempts = read_attempts(cluster.logs())
        waiting = [self._calls.waiting(relay) for relay in cluster.relays]
        watch, killed_at, hop = self._watched
        host_names = {plan.hop: name for name, plan in cluster.plans.items()}
        return build_ledger(
            self._submitter.submissions(),
            cluster.arrivals(),
            burst=self._burst.submissions(),
            during_hang=self._codes.submissions(),
            kills=cluster.kills,
            doubts=find_doubts(attempts, host_names),
            reroutes=[measure_reroute(VICTIM_HOST, hop, killed_at, watch.seen_at, attempts)],
            rates={name: plan.rate_mps for name, plan in cluster.plans.items()},
            window=(self._began_at + WARM_UP_S, killed_at),
            waiting=None if None in waiting else sum(count or 0 for count in waiting),
        )

    # -- display -------------------------------------------------------------------------------------------------------

    def _say(self, text: str) -> None:
        self._screen.say(f"{self._elapsed_s():5.1f} s  {text}")

    def _set_rate(self, rate_mps: float, why: str) -> None:
        self._rate_mps = rate_mps
        self._submitter.set_rate(rate_mps)
        self._say(f"clients now offer {rate_mps:.0f} msg/s ({why})")

    def _say_reroute(self, watch: DownWatch, killed_at: float) -> None:
        for relay, at in watch.seen_at.items():
            after = "did not notice" if at is None else f"took it out after {max(0.0, at - killed_at) * 1000:.0f} ms"
            self._screen.say(f"           {relay} {after}")

    def _say_routes(self, relay: str) -> None:
        view = self._calls.view(relay)
        if view is not None:
            for line in describe_routes(relay, view):
                self._screen.say(line)

    def _elapsed_s(self) -> float:
        return time.monotonic() - self._began

    def _until(self, second: float) -> None:
        """Keep the display up to date until the scene reaches `second`."""
        until = self._began + second
        while (left_s := until - time.monotonic()) > 0:
            self._show_if_due()
            time.sleep(min(0.2, max(0.0, left_s)))

    def _show_if_due(self) -> None:
        """Read what the smart hosts have recorded meanwhile and update the display, if its period has passed."""
        now = time.monotonic()
        since_s = now - self._shown_at
        if since_s < self._screen.period_s:
            return
        recent: Counter[str] = Counter()
        for reader in self._readers:
            lines = reader.read()
            recent[reader.relay] = len(lines)
            self._delivered.update(line["id"] for line in lines if not line.get("swallowed"))
        self._shown_at = now
        self._screen.show(
            DemoSnapshot(
                elapsed_s=self._elapsed_s(),
                offered_mps=self._rate_mps,
                accepted=sum(clients.counts().accepted for clients in (self._submitter, self._burst, self._codes)),
                delivered=len(self._delivered),
                recent_shares={host: count / max(1, recent.total()) for host, count in sorted(recent.items())},
                recent_mps=recent.total() / since_s,
                relays=self._calls.views(),
            )
        )


def _print_ledger(ledger: Ledger, screen: Screen, json_output: bool) -> None:
    if json_output:
        sys.stdout.write(json.dumps(to_json(ledger), indent=2) + "\n")
        sys.stdout.flush()
    else:
        screen.say("\n" + to_text(ledger) + "\n")


def _print_next(cluster: Cluster, screen: Screen, keep: bool) -> None:
    """Print commands that the operator can try on the cluster."""
    relay = cluster.relays["node A"]
    host, port = relay.smtp
    command = name_program()
    screen.say(
        "the cluster stays up until Ctrl-C; try:" if keep else "with --keep the cluster stays up, and you can try:"
    )
    screen.say(f"  {command} routes --admin {relay.admin}")
    screen.say(f"  {command} explain reader@example.test --admin {relay.admin}")
    screen.say(f"  {command} nodes --admin {relay.admin}")
    mail = "'me@example.test', 'you@example.test', 'Subject: hello\\n\\nhello'"
    screen.say(f"  python3 -c \"import smtplib; smtplib.SMTP('{host}', {port}).sendmail({mail})\"")
    if keep:
        screen.say(f"what arrives is written to {cluster.directory}/smart-host-*.ledger")
