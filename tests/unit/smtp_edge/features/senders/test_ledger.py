"""Relays keep a sender within its limit together, and the counts are bounded and outlive the process."""

import asyncio
import random
import time
from collections import Counter
from pathlib import Path

import pytest

from router.limits import sender_counts
from router.limits.limit import parse_limit
from router.limits.sender_counts import SenderCounts
from smtp_edge.base.monitoring.problems import Problems
from smtp_edge.features.senders import journal
from smtp_edge.features.senders.journal import FILE, Journal
from smtp_edge.features.senders.ledger import SET_ASIDE_S, Answer, Demand, Ledger, OtherRelay

WALL, DAY_S = 1_800_000_000.0, 86_400
KEY = ("user recipients/day", "alice")


def build_relays(count: int) -> list[Ledger]:
    relays = [Ledger(f"run{number}") for number in range(count)]
    for relay in relays:
        relay.others = {
            other.run: OtherRelay(has_answered=True, has_sent_all=True) for other in relays if other is not relay
        }
    return relays


def exchange(caller: Ledger, called: Ledger, now: float = 0.0) -> None:
    called.merge([caller.find_row(KEY, WALL)], now, WALL)
    called.others[caller.run].wishes = caller.wishes.copy()
    caller.merge([called.find_row(KEY, WALL)], now, WALL)
    caller.others[called.run].unconfirmed.clear()


def take(relay: Ledger, cost: int, now: float = 0.0, *, asked: bool = False) -> Answer:
    return relay.take([Demand(KEY, cost, 1000)], now, WALL, asked=asked)


@pytest.mark.parametrize("seed", range(30))
def test_the_limit_holds_for_any_order_of_sending_asking_and_reporting(seed: int) -> None:
    rng = random.Random(seed)
    relays, taken = build_relays(rng.randint(2, 5)), 0
    unasked: dict[str, list[Ledger]] = {}
    for _ in range(400):
        relay, cost = rng.choice(relays), rng.choice([1, 7, 50, 300])
        others = [other for other in relays if other is not relay]
        if relay.wishes and unasked[relay.run]:
            exchange(relay, unasked[relay.run].pop())
        elif relay.wishes:
            taken += relay.wishes[KEY] * (take(relay, relay.wishes[KEY], asked=True) is Answer.TAKEN)
            relay.wishes.clear()
        elif rng.random() < 0.3:
            exchange(relay, rng.choice(others))
        elif (answer := take(relay, cost)) is Answer.ASK:
            relay.wishes, unasked[relay.run] = Counter({KEY: cost}), rng.sample(others, len(others))
        else:
            taken += cost * (answer is Answer.TAKEN)
    assert 900 <= taken <= 1000


def test_a_relay_takes_its_share_without_asking_and_the_remaining_quota_after_asking() -> None:
    relay = build_relays(3)[0]
    assert [take(relay, cost) for cost in (300, 33, 1)] == [Answer.TAKEN, Answer.TAKEN, Answer.ASK]
    assert [take(relay, cost, asked=True) for cost in (667, 1)] == [Answer.TAKEN, Answer.ABOVE]


def test_a_relay_that_lacks_some_counts_asks_about_every_message() -> None:
    relay = build_relays(2)[0]
    relay.others["run1"].has_sent_all = False
    assert take(relay, 1) is Answer.ASK


def test_both_sides_of_a_partition_stay_within_the_limit_although_they_notice_it_late() -> None:
    a, b, c = build_relays(3)
    assert [take(relay, 300) for relay in (a, b, c)] == [Answer.TAKEN] * 3
    exchange(b, c)
    for relay, lost in ((a, b), (a, c), (b, a), (c, a)):
        relay.note_silent(relay.others[lost.run], 5.0, WALL)
    more = sum(take(relay, 1, 5.0, asked=True) is Answer.TAKEN for relay in (a, b) for _ in range(200))
    assert 900 + more == 1000
    assert take(b, 1, 5.0, asked=True) is Answer.UNKNOWN
    assert take(b, 1, 5.0 + SET_ASIDE_S, asked=True) is Answer.TAKEN


@pytest.mark.parametrize(
    ("sides", "count_max", "taken"),
    [((2, 1), 1, [1, 0]), ((3, 1), 3, [3, 0]), ((1, 1), 5, [2, 2]), ((1, 1, 1), 4, [1, 1, 1]), ((3, 2), 9, [6, 3])],
)
def test_only_a_majority_gets_the_remainder_of_a_limit(sides: list[int], count_max: int, taken: list[int]) -> None:
    found = []
    for size in sides:
        relay = build_relays(sum(sides))[0]
        for other in list(relay.others.values())[size - 1 :]:
            relay.note_silent(other, 0.0, WALL)
        answers = [relay.take([Demand(KEY, 1, count_max)], 0.0, WALL, asked=True) for _ in range(count_max)]
        found.append(answers.count(Answer.TAKEN))
    assert found == taken


def test_a_message_that_exceeds_one_limit_counts_in_none() -> None:
    relay = Ledger("run")
    assert relay.take([Demand(KEY, 5, 1000), Demand(("user messages/hour", "alice"), 2, 1)], 0, WALL) is Answer.ABOVE
    assert relay.find_used(KEY, WALL) == 0


def test_a_count_that_is_given_back_is_free_at_all_relays_and_expires_with_its_reservation() -> None:
    a, b = build_relays(2)
    assert take(a, 400) is Answer.TAKEN
    exchange(a, b)
    later = WALL + DAY_S / 2
    a.give_back([Demand(KEY, 400, 1000)], WALL, 0.0, later)
    b.merge([a.find_row(key, later) for key in a.others[b.run].unconfirmed], 0.0, later)
    assert b.take([Demand(KEY, 1000, 1000)], 0.0, later, asked=True) is Answer.TAKEN
    assert [b.find_used(KEY, WALL + days * DAY_S) for days in (1, 1.1)] == [1000, 1000]


def test_counts_expire_with_their_period() -> None:
    counts = SenderCounts(parse_limit("1/day"))
    counts.add("alice", "run", 3, WALL)
    counts.add("alice", "run", 4, WALL + DAY_S / 2)
    assert counts.find_wait_s("alice", WALL + DAY_S) == 1440
    assert [counts.find_used("alice", WALL + days * DAY_S) for days in (1, 1.02, 1.52)] == [7, 4, 0]
    assert counts.list_senders() == []


@pytest.mark.parametrize("bound", ["SENDERS_MAX", "CELLS_MAX"])
def test_invented_senders_fill_bounded_memory_and_push_out_no_heavy_one(
    bound: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sender_counts, bound, 20)
    counts = SenderCounts(parse_limit("1/day"))
    counts.add("alice", "run", 2, WALL)
    for number in range(200):
        counts.add(f"stranger{number}", "run", 1, WALL)
        assert len(counts.list_senders()) <= 20
    assert counts.find_largest(1, WALL) == [("alice", 2)]


def open_journal(folder: Path, run: str, problems: Problems | None = None) -> tuple[Ledger, Journal]:
    ledger = Ledger(run)
    opened = Journal(folder, ledger, problems or Problems())
    opened.load()
    ledger.on_change = opened.append
    return ledger, opened


async def test_counts_survive_restarts_a_damaged_line_and_a_rewrite(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(journal, "GROWTH_BYTES", 0)
    for run in ("first", "second"):
        ledger, opened = open_journal(tmp_path, run)
        for _ in range(10):
            ledger.take([Demand(KEY, 2, 1000)], 0, time.time())
        opened.close()
        with (tmp_path / FILE).open("ab") as file:
            file.write(b'\n[["user recip\xff')
    ledger, opened = open_journal(tmp_path, "third")
    await opened.tidy()
    opened.close()
    assert len((tmp_path / FILE).read_bytes().strip().splitlines()) == 1
    assert not (tmp_path / journal.OLDER_FILE).exists()
    assert open_journal(tmp_path, "fourth")[0].find_used(KEY, time.time()) == 40


async def test_counts_are_in_the_file_when_the_iteration_of_the_loop_ends(tmp_path: Path) -> None:
    ledger, opened = open_journal(tmp_path, "killed")
    for _ in range(3):
        ledger.take([Demand(KEY, 2, 1000)], 0, time.time())
    await asyncio.sleep(0)
    assert open_journal(tmp_path, "next")[0].find_used(KEY, time.time()) == 6
    opened.close()


async def test_a_folder_that_cannot_be_written_stops_no_mail_and_is_caught_up_later(tmp_path: Path) -> None:
    problems = Problems()
    ledger, opened = open_journal(tmp_path / "missing", "run", problems)
    assert ledger.take([Demand(KEY, 2, 1000)], 0, time.time()) is Answer.TAKEN
    await asyncio.sleep(0)
    assert "cannot be written" in problems.current()[0].text
    (tmp_path / "missing").mkdir()
    await opened.tidy()
    opened.close()
    assert problems.current() == []
    assert open_journal(tmp_path / "missing", "next")[0].find_used(KEY, time.time()) == 2


def test_senders_that_never_return_are_forgotten_after_the_period() -> None:
    counts = SenderCounts(parse_limit("10/minute"))
    for second in range(1000):
        counts.add(f"s{second}@example.org", "run", 1, second)
    assert 60 <= len(counts.list_senders()) <= 130


def test_a_relay_that_has_restarted_since_another_fell_silent_leaves_it_a_share_of_the_whole_limit() -> None:
    restarted = Ledger("run")
    assert take(restarted, 400) is Answer.TAKEN
    restarted.others["dead"] = OtherRelay()
    restarted.note_silent(restarted.others["dead"], 100, WALL)
    assert [take(restarted, cost, 100, asked=True) for cost in (101, 100)] == [Answer.UNKNOWN, Answer.TAKEN]
