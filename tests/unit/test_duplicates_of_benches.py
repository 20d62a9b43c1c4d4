"""The benchmarks with real relays excuse a duplicate only if the recorded faults and logs bear out its cause."""

import json
from datetime import UTC, datetime
from pathlib import Path
from types import SimpleNamespace

import pytest

from smtp_edge.core.queue.queue_ids import QueueIds
from smtp_edge.simulation.faults.excuses import Excuse
from smtp_edge.simulation.faults.history import FaultHistory, Spell, Trouble
from smtp_edge.testing.process import ChildProcess
from tests.bench.lab.duplicates import DECLARED_DEAD, LOST_COMMITS, Tracer
from tests.bench.lab.testbed import DATABASE, Relay
from tests.bench.lab.traffic import Handover, Ledger, read_path

BASE = 1_800_000_000
AT_B, AGAIN_AT_B, AT_C = "000000001bbbb000", "000000002bbbb000", "000000003cccc000"
TWICE = [[Handover("a", "Q", BASE + 100)], [Handover("b", "Q", BASE + 110)]]
TWO_PEERS = [[Handover("a", "Q", BASE + 100, "b", AT_B)], [Handover("a", "Q", BASE + 110, "c", AT_C)]]
ONE_PEER = [TWO_PEERS[0], [Handover("a", "Q", BASE + 110, "b", AGAIN_AT_B)]]


def show(at: float) -> str:
    return datetime.fromtimestamp(BASE + at, UTC).isoformat()


def attempt(outcome: str, next_hop: str = "host:x") -> dict[str, object]:
    fields = {"queue_id": "Q", "to": ["r"], "next_hop": next_hop, "outcome": outcome, "reply": "", "duration_s": 0.2}
    return {"event": "attempt", "timestamp": show(100.1), **fields}


def fault(trouble: Trouble, name: str, began: float, other: str = "") -> Spell:
    return Spell(trouble, name, other, BASE + began, BASE + began + 8)


SENT, DOUBT = attempt("accepted"), attempt("in-doubt", "peer:b")
DEAD = {"event": "queue.relay_dead", "relay": "a", "timestamp": show(104)}
LOSS = {"event": "queue.database_lost_commits", "since": show(99), "until": show(103), "timestamp": show(103)}
CASES = {
    "no fault": (TWICE, [SENT], [], ""),
    "killed at once": (TWICE, [SENT], [fault(Trouble.KILLED, "a", 100.2)], Excuse.UNRECORDED.cause),
    "killed later": (TWICE, [SENT], [fault(Trouble.KILLED, "a", 103)], ""),
    "another is killed": (TWICE, [SENT], [fault(Trouble.KILLED, "c", 100.2)], ""),
    "stopped": (TWICE, [SENT], [fault(Trouble.STOPPED, "a", 100.2)], ""),
    "frozen": (TWICE, [SENT], [fault(Trouble.FROZEN, "a", 100.2)], ""),
    "frozen and dead": (TWICE, [SENT, DEAD], [fault(Trouble.FROZEN, "a", 100.2)], DECLARED_DEAD),
    "just cut off": (TWICE, [SENT, DEAD], [fault(Trouble.CUT, "a", 99, DATABASE)], DECLARED_DEAD),
    "sends without its lease": (TWICE, [SENT, DEAD], [fault(Trouble.CUT, "a", 95, DATABASE)], ""),
    "loss reported": (TWICE, [SENT, LOSS], [fault(Trouble.CUT, "a", 99, DATABASE)], LOST_COMMITS),
    "loss not reported": (TWICE, [SENT], [fault(Trouble.CUT, "a", 99, DATABASE)], ""),
    "reply lost": (TWO_PEERS, [DOUBT], [fault(Trouble.CUT, "a", 100, "b")], Excuse.PEER_REPLY.cause),
    "reply lost, peer in reach": (TWO_PEERS, [DOUBT], [fault(Trouble.CUT, "a", 100, "c")], ""),
    "repeat not recognised": (ONE_PEER, [DOUBT], [fault(Trouble.CUT, "a", 100, "b")], ""),
    "peer killed at once": (ONE_PEER, [DOUBT], [fault(Trouble.KILLED, "b", 100.1)], Excuse.UNRECORDED.cause),
}


def trace(
    folder: Path, ledger: Ledger, lines: list[dict[str, object]], spells: list[Spell], copies: int = 1
) -> list[str]:
    """Return the cause of each duplicate, if the log of the relay `a` has these lines."""
    (folder / "a").write_text("".join(f"{json.dumps(line)}\n" for line in lines))
    relays = {
        it: Relay(it, folder, None, ChildProcess(it, [], folder / it), "", {"copies": copies}, [it]) for it in "abc"
    }
    history = FaultHistory(lambda: BASE + 200)
    history.spells = spells
    return [it.cause for it in Tracer(SimpleNamespace(relays=relays, history=history), ledger).trace()]


@pytest.mark.parametrize("name", CASES)
def test_a_duplicate_has_a_cause_only_if_the_facts_bear_it_out(name: str, tmp_path: Path) -> None:
    paths, lines, spells, cause = CASES[name]
    assert trace(tmp_path, Ledger(arrived={"r": paths}), lines, spells) == [cause]


def test_a_keeper_may_miss_sixteen_messages_and_those_that_were_being_sent(tmp_path: Path) -> None:
    times = [100 + number / 10 for number in range(16)] + [102.4, 102.6]
    arrived = {str(at): [[Handover("a", str(at), BASE + at)], [Handover("b", str(at), BASE + 110)]] for at in times}
    causes = trace(tmp_path, Ledger(arrived=arrived), [], [fault(Trouble.CUT, "a", 99, "b")], copies=2)
    assert causes == [Excuse.OLD_COPY.cause] * 17 + [""]


def test_the_path_of_a_message_is_read_from_its_received_fields() -> None:
    first, second = (QueueIds(name).new(datetime.fromtimestamp(BASE + at, UTC)) for name, at in (("a", 0), ("b", 2)))
    header = (
        f"Received: from relay-a.test ([10.0.0.1])\r\n\tby relay-b.test (smtpmesh) with ESMTPS id {second};\r\n"
        f"Received: from client.test ([10.0.0.4])\r\n\tby relay-a.test (smtpmesh) with ESMTP id {first};\r\n\r\n"
    )
    assert read_path(header.encode(), "relay-c", BASE + 9) == [
        Handover("relay-a", first, BASE + 2, "relay-b", second),
        Handover("relay-c", second, BASE + 9),
    ]
