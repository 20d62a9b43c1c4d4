"""What hosts have revealed about their limits outlives the process, and the client keeps to it."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from pathlib import Path

import pytest

from gossip.linkstate import LearnedRate, RevealedLimits
from router.decision import AttemptOutcome, MailFacts, OutcomeKind
from smtp_edge.client.transaction.result import find_recipients_max
from smtp_edge.control.learned_limits import LearnedLimitsFile, load_limits, save_limits
from smtp_edge.reply import Reply
from tests.unit.router.example_meshes import CLASS, build_engine, host

KNOWN = {"host:a": RevealedLimits(LearnedRate(60, 3, confirmed=2), 5, 50)}
OK, MANY, FULL = Reply(250, "ok", "2.1.5"), Reply(452, "too many recipients", "4.5.3"), Reply(452, "later", "")


async def test_limits_are_written_after_a_change_and_read_at_the_start(tmp_path: Path) -> None:
    applied: list[Mapping[str, RevealedLimits]] = []
    path, engine = tmp_path / "limits.json", build_engine(1)
    kept = LearnedLimitsFile(path, engine, applied.append, lambda: 1.0)
    assert applied == [{}]
    engine.begin(host("a"), CLASS, 1.0)
    mail = MailFacts("m", "s@a.test", ("d.test",))
    outcome = AttemptOutcome(host("a"), OutcomeKind.ACCEPTED, 1.0, 0.1, mail=mail, recipients_max=50)
    assert engine.record(outcome, CLASS, 1.1).limits_changed
    kept.note_change()
    async with asyncio.timeout(5):
        while not path.exists():  # noqa: ASYNC110  (a thread writes it)
            await asyncio.sleep(0.01)
    again = build_engine(1)
    LearnedLimitsFile(path, again, applied.append, lambda: 1.0)
    assert applied[-1]["host:a"].recipients_max == 50


def test_a_damaged_file_is_learned_again(tmp_path: Path) -> None:
    path = tmp_path / "limits.json"
    save_limits(path, KNOWN)
    assert load_limits(path) == KNOWN
    path.write_text("[{")
    assert load_limits(path) == {}


@pytest.mark.parametrize(
    ("replies", "found"),
    [
        ([OK, OK, MANY, MANY], 2),
        ([OK, OK, MANY], 2),
        ([OK, MANY, OK], 0),
        ([OK, OK, FULL, FULL], 2),
        ([OK, OK, FULL], 0),
        ([OK, OK], 0),
    ],
)
def test_the_replies_to_recipients_show_how_many_a_message_may_have(replies: list[Reply], found: int) -> None:
    assert find_recipients_max(replies) == found
