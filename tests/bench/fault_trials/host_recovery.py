"""A smart host is in trouble, and then well again: what the mail notices, and when the host has its share back.

    python3 deploy/run.py bench host_recovery [--rates 5,20,200] [--hosts 2,3,5]

In virtual time, with a whole relay. First two hosts of 50 ms, one of which is in trouble for half a minute, at each
rate. Then one of several hosts refuses everything for two minutes, so that its pauses are the longest.
"""

from __future__ import annotations

import argparse
import itertools
import sys
from collections.abc import Callable, Iterator

from smtp_edge.simulation import HostReply, Mesh
from smtp_edge.testing.faults import Stage
from tests.bench.lab.bars import Row, bar, exit_code, show
from tests.unit.smtp_edge.simulation.refusing_host import DOMAINS, NAMED_S, USED_AGAIN_S, is_named

QUICK_S, SLOW_S = 0.05, 2.0
CROSSINGS = 4
"""Of the link, in a transaction."""
REPLY_S = QUICK_S / CROSSINGS
"""The mesh counts a delay until the host has the message; `QUICK_S` lasts until its reply."""
BEGINS, ENDS, EQUAL_AFTER_S, WATCH_S = 5.0, 35.0, 30.0, 10.0
LATER_MAX, SHARE_MIN = 1.5, 0.4
REFUSES_S = 120.0


def set_link(mesh: Mesh, host: str, duration_s: float = QUICK_S, **faults: float) -> None:
    """`duration_s`: of a transaction."""
    mesh.way("a", host, latency_s=duration_s / CROSSINGS, **faults)


TROUBLES: dict[str, Callable[[Mesh], None]] = {
    "takes 2 s": lambda mesh: set_link(mesh, "ill", SLOW_S),
    "drops every tenth after the dot": lambda mesh: set_link(mesh, "ill", lost_replies=0.1),
    "answers 451": lambda mesh: mesh.answer("ill", HostReply(451, "mail")),
    "is dead": lambda mesh: mesh.kill("ill"),
}


def recover(trouble: str, rate_mps: float) -> Row:
    """The delay during the trouble and after it, as multiples of the median before it; and the share in the end."""
    with Mesh(sample_s=0) as mesh:
        mesh.host("well")
        mesh.host("ill")
        mesh.relay("a", exits=["well", "ill"])
        set_link(mesh, "well")
        set_link(mesh, "ill")
        mesh.load("a", rate_mps)
        mesh.run(BEGINS)
        TROUBLES[trouble](mesh)
        mesh.run(ENDS - BEGINS)
        set_link(mesh, "ill")
        mesh.answer("ill")
        if trouble == "is dead":
            mesh.restart("ill")
        mesh.run(EQUAL_AFTER_S + WATCH_S)
        spans, own_s = ((BEGINS, ENDS), (ENDS, mesh.now - 1)), mesh.delay_s(50, 0, BEGINS) + REPLY_S
        during, after = ((mesh.delay_s(95, *span) + REPLY_S) / own_s for span in spans)
        share = mesh.shares(ENDS + EQUAL_AFTER_S)["ill"]
    return bar(
        f"a host {trouble}, {rate_mps:g}/s: p95 meanwhile, afterwards; its share",
        f"<= {LATER_MAX} x; >= {SHARE_MIN}",
        f"{during:.2f} x, {after:.2f} x; {share:.2f}",
        met=max(during, after) <= LATER_MAX and SHARE_MIN <= share <= 1 - SHARE_MIN,
    )


def refuse(hosts: int, stage: Stage) -> Row:
    """How soon `health` names the host, and how soon it has mail again."""
    names = [f"h{number}" for number in range(hosts)]
    with Mesh(sample_s=0) as mesh:
        for name in names:
            mesh.host(name, replies=[HostReply(554, stage)] if name == "h0" else ())
        mesh.relay("a", exits=names)
        for domain in DOMAINS:
            mesh.load("a", rate_mps=2, domain=domain)
        named = mesh.run(0).run_until(lambda: is_named(mesh), NAMED_S)
        named_s = mesh.now
        mesh.run(REFUSES_S - mesh.now).answer("h0")
        used = mesh.run_until(lambda: len(mesh.ledger.by_host.get("h0", ())) > 1 and not is_named(mesh), USED_AGAIN_S)
        return bar(
            f"one of {hosts} refuses at {stage}: named, trusted again, bounced",
            f"<= {NAMED_S:.0f} s, {USED_AGAIN_S:.0f} s, 0",
            f"{named_s:.1f} s, {mesh.now - REFUSES_S:.1f} s, {mesh.bounced}",
            met=named and used and not mesh.bounced,
        )


def play(rates: str, hosts: str) -> Iterator[Row]:
    """All trials."""
    yield from itertools.starmap(recover, itertools.product(TROUBLES, map(float, rates.split(","))))
    yield from itertools.starmap(
        refuse, itertools.product(map(int, hosts.split(",")), ("greeting", "mail", "rcpt", "data", "dot"))
    )


def main() -> int:
    """Run it; 1 if a bar was missed."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rates", default="5,20,200", help="messages a second")
    parser.add_argument("--hosts", default="2,3,5")
    rows = list(play(**vars(parser.parse_args())))
    print(show(rows))
    return exit_code(rows)


if __name__ == "__main__":
    sys.exit(main())
