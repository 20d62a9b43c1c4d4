"""The delay of single messages while a provider or a node fails halfway.

    python3 deploy/run.py bench gray [hangs | network | others] [postfix]
    python3 deploy/run.py bench gray dot:backup rcpt auth tiers --fault-s 60
    python3 deploy/run.py bench gray peers [disk] [port] [oneway] [frozen] [--copies]

It needs root and nft, and `peers` needs gcc. A run takes 3 to 5 minutes. Each row is a route of its own on the same two
nodes, which have default settings. Keep to about 25 rows. The first of a route's two providers has the fault:

    set-up           the second provider                      a message every
    equal, rare      is equal                                 2 s, 15 s
    tiers, backup    has `cost = 10`, `backup = true`         5 s
    postfix          is second in Postfix's list; no bar      5 s

Delays are in seconds, of the mail that was offered during the fault. Missing mail counts with its age. `first` is how
much of that mail the first provider took, and `back` the time after the fault until it took new mail. `FAULTS` has the
bars. The exit status is 1 if one is missed, and 2 if the set-up broke or the row without a fault was late.
"""

import argparse
import asyncio
import math
import random
import sys
import time
import traceback
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from tests.bench.lab.bars import MISSED, Row
from tests.bench.lab.figures import percentile, table
from tests.bench.lab.gray import peers
from tests.bench.lab.gray.lane import Lane, Span, wait_delivered
from tests.bench.lab.gray.provider import HEALTHY, Behaviour
from tests.bench.lab.gray.site import POSTFIX_PORT, Site, open_site
from tests.bench.lab.relays import ground
from tests.bench.lab.relays.contender import RelayError
from tests.support.servers.names import NXDOMAIN, SILENT

WARM_S = 12.0
FLAP_S = 20.0
CALM_MAX_S = 3.0
"""A longer delay without a fault shows that the machine is too busy."""
KEPT_SHARE_MIN = 0.85
"""The share of the mail that a preferred provider keeps during a harmless fault."""
RARE_SPARED_MAX = 5
HEADING = ["fault", "set-up", "mail", "p50", "p90", "max", "late", "missing", "twice", "first", "back", "bar"]


class Fault(NamedTuple):
    """What a provider does, and the bar for its mail."""

    behaviour: Behaviour
    late_s: float = 8
    spared: int = 0
    """How many messages may be late or arrive twice, because only mail can reveal the fault."""
    both: bool = False
    """Whether both providers have the fault."""
    flaps: bool = False
    """Whether the fault comes and goes every `FLAP_S`."""
    harmless: bool = False
    from_end: bool = False
    """Whether delays count from the end of the fault, because no mail can flow during it."""
    address_count: int = 1


class Setup(NamedTuple):
    """The time between two messages, and further keys of the second provider."""

    gap_s: float
    second_keys: str = ""


class Case(NamedTuple):
    """The names of the fault and the set-up of one row."""

    fault: str
    setup: str


FAULTS = {
    "none": Fault(HEALTHY, harmless=True),
    "hiccups": Fault(Behaviour(hiccups=0.02), harmless=True),
    "hole": Fault(Behaviour(hole=True)),
    "banner": Fault(Behaviour(idle_s=0.5, hang="banner")),
    "banner-some": Fault(Behaviour(idle_s=0.5, hang="banner", share=0.3)),
    "starttls": Fault(Behaviour(idle_s=0.5, hang="STARTTLS")),
    "starttls-some": Fault(Behaviour(idle_s=0.5, hang="STARTTLS", share=0.3)),
    "auth": Fault(Behaviour(idle_s=0.5, hang="AUTH")),
    "rcpt": Fault(Behaviour(hang="RCPT")),
    "rcpt-some": Fault(Behaviour(idle_s=0.5, hang="RCPT", share=0.3)),
    "dot": Fault(Behaviour(hang="dot"), spared=8),
    "dot-some": Fault(Behaviour(idle_s=0.5, hang="dot", share=0.3), spared=8),
    "kept": Fault(Behaviour(hang="kept"), spared=8),
    "address-dead": Fault(Behaviour(idle_s=0.5, hole=True), harmless=True, address_count=3),
    "451-dot": Fault(Behaviour(defer=0.2)),
    "451-vague": Fault(Behaviour(defer=0.2, reply="451 Please try again"), 15, spared=3),  # it may be about the content
    "451-rcpt": Fault(Behaviour(defer=0.2, defer_at="RCPT")),
    "slow3": Fault(Behaviour(dot_s=3)),
    "slow30": Fault(Behaviour(dot_s=30), spared=8),
    "slow3-both": Fault(Behaviour(dot_s=3), 9, both=True),
    "slow30-both": Fault(Behaviour(dot_s=30), 45, both=True),
    "slow-rcpt-both": Fault(Behaviour(rcpt_s=8), 25, both=True),
    "slow-220-both": Fault(Behaviour(idle_s=0.5, banner_s=3), 15, both=True),
    "flap": Fault(Behaviour(hole=True), spared=1, flaps=True),
    "flap-both": Fault(Behaviour(hole=True), 30, spared=1, both=True, flaps=True),
    "nat": Fault(Behaviour(idle_s=4, nat=True), both=True),
    "dns-silent": Fault(Behaviour(idle_s=0.5, dns=SILENT), both=True),
    "dns-gone": Fault(Behaviour(idle_s=0.5, dns=NXDOMAIN)),
    "outage": Fault(Behaviour(hole=True), 15, spared=1, both=True, from_end=True),
    "outage-hung": Fault(Behaviour(idle_s=0.5, hang="STARTTLS"), 45, both=True, from_end=True),
}
OWN_SETUPS = {"equal": Setup(2), "rare": Setup(15), "tiers": Setup(5, "cost = 10"), "backup": Setup(5, "backup = true")}
SETUPS = {**OWN_SETUPS, "postfix": Setup(5)}
GROUPS = {
    "hangs": "rcpt rcpt-some dot slow30 hiccups equal rare tiers backup",
    "network": "hole flap flap-both nat outage equal --fault-s=100",
    "others": "banner banner-some starttls starttls-some auth address-dead dns-silent dns-gone outage-hung dot-some "
    "kept 451-dot 451-vague 451-rcpt slow3 slow3-both:equal slow30-both:equal slow-rcpt-both slow-220-both tiers "
    "--wait-s=40",
    "peers": "peers --fault-s=40",
}
"""Words that stand for the arguments of a whole run."""


def list_cases(words: Sequence[str]) -> list[Case]:
    """Cross the faults among the words with the set-ups. The first case has no fault."""
    setups = [word for word in words if word in OWN_SETUPS] or list(OWN_SETUPS)
    if "postfix" in words:
        setups.append("postfix")
    cases = []
    for word in ("none", *words):
        fault, *own = word.split(":")
        if fault in FAULTS:
            cases += [Case(fault, setup) for setup in own or setups]
    return list(dict.fromkeys(cases))


async def drive(case: Case, lane: Lane, node_ports: Sequence[int], arguments: argparse.Namespace) -> Span:
    """Play one row. The rows of one set-up get the same mail, some seconds apart."""
    fault = FAULTS[case.fault]
    ports = [POSTFIX_PORT] if case.setup == "postfix" else node_ports

    async def behave(behaviour: Behaviour, at: float) -> None:
        await asyncio.sleep(at - time.monotonic())
        for provider in lane.providers if fault.both else lane.providers[:1]:
            await provider.behave(behaviour)

    await asyncio.sleep(random.Random(f"{lane.name}{arguments.seed}").uniform(0, 5))
    await lane.offer(ports, 1.5, WARM_S, even=True)
    began = time.monotonic()
    await behave(fault.behaviour, began)
    load = asyncio.create_task(lane.offer(ports, SETUPS[case.setup].gap_s, arguments.fault_s + arguments.after_s))
    if fault.flaps:
        for turn in range(1, int(arguments.fault_s // FLAP_S)):
            await behave(HEALTHY if turn % 2 else fault.behaviour, began + FLAP_S * turn)
    await behave(HEALTHY, began + arguments.fault_s)
    span = Span(began, time.monotonic())
    await load
    return span


def judge(case: Case, lane: Lane, span: Span) -> Row:
    """Compare what became of a lane's mail with the bar of its fault."""
    fault = FAULTS[case.fault]
    first = lane.providers[:1]
    messages = lane.list_offered(span)
    delays_s = [message.compute_delay_s(span.ended if fault.from_end else 0) for message in messages]
    late = sum(delay_s > fault.late_s for delay_s in delays_s)
    twice = sum(len(message.takers) > 1 for message in lane.messages.values())
    on_first = sum(message.takers[:1] == first for message in messages)
    later = lane.list_offered(Span(span.ended, math.inf))
    back_s = [message.taken_at - span.ended for message in later if message.takers[:1] == first]
    spared = min(fault.spared, RARE_SPARED_MAX) if case.setup == "rare" else fault.spared
    affected = on_first if fault.behaviour.hang == "kept" else late
    overreacts = fault.harmless and SETUPS[case.setup].second_keys and on_first < KEPT_SHARE_MIN * len(messages)
    verdict = MISSED if max(affected, twice) > spared or overreacts else "met"
    return [
        *case,
        str(len(messages)),
        *(f"{percentile(delays_s, share):.1f}" for share in (0.5, 0.9, 1)),
        *map(str, (late, lane.count_missing(), twice, on_first)),
        f"{min(back_s):.0f}" if back_s else "-",
        "-" if case.setup == "postfix" else verdict,
    ]


async def play_providers(site: Site, arguments: argparse.Namespace) -> int:
    """Play all rows at once, print them, and return the exit status. Raises RelayError if the run is not valid."""
    lanes: dict[Case, Lane] = {}
    for case in list_cases(arguments.words):
        keys = SETUPS[case.setup].second_keys
        address_count = FAULTS[case.fault].address_count
        lanes[case] = await site.add_lane(f"{case.setup}-{case.fault}", keys, address_count=address_count)
    if theirs := [lane for case, lane in lanes.items() if case.setup == "postfix"]:
        await site.start_postfix(theirs, tuned=arguments.tuned)
    nodes = await site.start_nodes(2, [lane for lane in lanes.values() if lane not in theirs])
    ports = [node.relay.port for node in nodes]
    spans = await asyncio.gather(*(drive(case, lane, ports, arguments) for case, lane in lanes.items()))
    await wait_delivered(list(lanes.values()), arguments.wait_s)
    status = show([HEADING, *map(judge, lanes, lanes.values(), spans, strict=False)])
    if not all(message.accepted for lane in lanes.values() for message in lane.messages.values()):
        raise RelayError("a relay did not accept some mail")
    calm = next(iter(lanes.values())).list_offered(spans[0])
    if any(message.compute_delay_s() >= CALM_MAX_S for message in calm):
        raise RelayError("mail was late without a fault: the machine is too busy")
    return status


def show(rows: Sequence[Row]) -> int:
    """Print a table whose first row is the heading, and return 1 if a bar was missed."""
    missed = sum(MISSED in row for row in rows)
    print(f"{table(rows)}\n{missed} of {len(rows) - 1} rows miss their bars")
    return int(missed > 0)


async def play(arguments: argparse.Namespace) -> int:
    async with open_site(arguments.seed, arguments.keep) as site:
        if "peers" not in arguments.words:
            return await play_providers(site, arguments)
        faults = [word for word in arguments.words if word in peers.SPARED] or list(peers.SPARED)
        return show(await peers.play(site, faults, arguments.fault_s, copies=arguments.copies))


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("words", nargs="*", default=GROUPS["hangs"].split(), help=f"faults: {', '.join(FAULTS)}")
    parser.add_argument("--fault-s", type=float, default=180, help="how long a fault lasts")
    parser.add_argument("--after-s", type=float, default=30, help="how long mail goes on after a provider's fault")
    parser.add_argument("--wait-s", type=float, default=2, help="the wait for missing mail; 650 outlasts all timeouts")
    parser.add_argument("--tuned", action="store_true", help="give Postfix timeouts of 3 s before the final dot")
    parser.add_argument("--copies", action="store_true", help="let the peers keep two copies of each message")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--keep", type=Path, help="a new folder in which the relays' files and logs are kept")
    expanded = [GROUPS[word].split() if word in GROUPS else [word] for word in sys.argv[1:]]
    arguments = parser.parse_intermixed_args([word for words in expanded for word in words])
    known = {"peers", *peers.SPARED} if "peers" in arguments.words else {*FAULTS, *SETUPS}
    if unknown := set(":".join(arguments.words).split(":")) - known:
        parser.error(f"no such fault or set-up: {', '.join(sorted(unknown))}")
    ground.enter()
    try:
        return asyncio.run(play(arguments))
    except Exception:
        traceback.print_exc()
        return 2


if __name__ == "__main__":
    sys.exit(main())
