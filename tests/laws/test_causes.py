"""A known cause covers only the mail that it has touched. The runs here are written by hand, and are not played."""

import math
from dataclasses import replace
from types import SimpleNamespace

import pytest

from router.decision import OutcomeKind
from smtp_edge.simulation.ledger import Ledger
from tests.laws.attempts import Attempt
from tests.laws.causes import CAUSES, NEXT_MINUTE, OF_UNUSED_RATES, SHARES
from tests.laws.drawing import Pair
from tests.laws.excuses import IN_BACKLOG, Late, find_excuse
from tests.laws.laws import LAWS, Comparison, compare, conclude
from tests.laws.playing import Run
from tests.laws.rates import list_unused_rates
from tests.laws.setups import Habit, Message, Provider, Setup, Stream

SHOP = Stream("shop", 0.1, 0, 80)
NEWS = Stream("news", 4, 10, 20, sender="shop")
MAIN = Provider("main")
LOW = Provider("low", rate="20/minute")
LETTER = Message(20, SHOP, 0)
BURST = [Message(10, NEWS, number) for number in range(10)]


def write_run(setup, arrivals, attempts=(), turns=None):
    """Return a run in which messages have arrived at some times. `attempts` are pairs of a message and an attempt."""
    names = {message: f"{message.stream.name}-{message.number}" for message in arrivals}
    ledger = Ledger(arrived={names[message]: at for message, at in arrivals.items() if at < math.inf})
    ledger.by_host["main"] = sorted(ledger.arrived.values())
    mesh = SimpleNamespace(now=300, ledger=ledger, throttled=lambda _: 0)
    attempts = [replace(attempt, name=names[message]) for message, attempt in attempts]
    return Run(setup, mesh, names, turns=turns or {}, attempts=attempts)


def at_main(since, until, outcome):
    return Attempt("", "a", "main", since, until, outcome)


def judge_letter(run, law="mail", letter=LETTER):
    """Return the verdict on a run, beside a base in which the letter has arrived at once."""
    base = write_run(run.setup, {letter: letter.at})
    return conclude(LAWS[law], Pair(run.setup, run.setup), compare(LAWS[law], base, run, {letter}), 1, ())


def assert_known(verdict, words):
    assert not verdict.breach
    (known,) = verdict.known
    assert words in known.cause


def assert_broken(verdict):
    assert verdict.breach
    assert not verdict.known


SLOW_DOMAIN = replace(MAIN, habits=(Habit.SLOW_DOMAIN,))


def write_unanswered(delay_s=7, main=SLOW_DOMAIN, until=200, outcome=OutcomeKind.TIMEOUT, own=()):
    attempts = [(BURST[0], at_main(10, until, outcome)), *((LETTER, attempt) for attempt in own)]
    return write_run(Setup("ab", (main,), (SHOP, NEWS)), {BURST[0]: math.inf, LETTER: 20 + delay_s}, attempts)


@pytest.mark.parametrize(
    "changes",
    [
        {},
        {"delay_s": 55, "main": replace(SLOW_DOMAIN, preset="m365")},
        {"delay_s": 55, "main": replace(SLOW_DOMAIN, nodes="a")},
    ],
)
def test_a_wait_behind_an_unanswered_domain_is_counted_apart(changes):
    assert_known(judge_letter(write_unanswered(**changes)), "unanswered")


@pytest.mark.parametrize(
    "changes",
    [
        pytest.param({"main": MAIN, "outcome": OutcomeKind.ACCEPTED}, id="the burst is answered"),
        pytest.param({"until": 16}, id="the silence is over"),
        pytest.param({"own": [at_main(20, 27, OutcomeKind.ACCEPTED)]}, id="the letter is slow by itself"),
        pytest.param({"delay_s": 9}, id="too long"),
        pytest.param({"delay_s": 61, "main": replace(SLOW_DOMAIN, preset="m365")}, id="too long at few connections"),
        pytest.param({"delay_s": math.inf, "main": replace(SLOW_DOMAIN, preset="m365")}, id="no arrival"),
    ],
)
def test_a_wait_that_no_unanswered_domain_explains_breaks_the_law(changes):
    assert_broken(judge_letter(write_unanswered(**changes)))


def write_refused(delay_s=15, habits=(Habit.CANNOT_PARSE,), low=LOW, sender="shop", gap_s=3, burst_until=200):
    news = replace(NEWS, sender=sender)
    burst = [message._replace(stream=news) for message in BURST]
    setup = Setup("a", (replace(MAIN, habits=habits), low), (SHOP, news))
    attempts = [(burst[0], at_main(10, 11, OutcomeKind.MESSAGE_REFUSED))] if habits else []
    turns = {"low": [(at, 1) for at in range(10, 200, gap_s)]}
    return write_run(setup, {**dict.fromkeys(burst, burst_until), LETTER: 20 + delay_s}, attempts, turns)


def test_a_wait_behind_a_refused_burst_is_counted_apart():
    assert_known(judge_letter(write_refused()), "refuses a burst")


@pytest.mark.parametrize(
    "changes",
    [
        pytest.param({"habits": ()}, id="the burst is not refused"),
        pytest.param({"low": replace(LOW, rate="")}, id="no rate"),
        pytest.param({"gap_s": 10}, id="the rate has room"),
        pytest.param({"sender": "news"}, id="another sender"),
        pytest.param({"burst_until": 22}, id="the burst has left"),
        pytest.param({"delay_s": 17}, id="too long"),
    ],
)
def test_a_wait_that_no_refused_burst_explains_breaks_the_law(changes):
    assert_broken(judge_letter(write_refused(**changes)))


def test_a_bounce_has_no_known_cause():
    run = write_refused()
    run.mesh.ledger.bounced[run.names[LETTER]] = 35
    assert_broken(judge_letter(run))


@pytest.mark.parametrize(("gap_s", "repeats", "holds"), [(3, (), True), (3, range(0, 200, 6), False), (12, (), False)])
def test_a_backlog_excuses_only_the_seconds_in_which_it_has_taken_first_turns(gap_s, repeats, holds):
    """The letter waits for 140 s. In the first 80 the rate is used up, and `gap_s` is between the later turns."""
    turns = {"low": [(at, 1) for at in (*range(0, 99, 3), *range(99, 200, gap_s))]}
    run = write_run(Setup("a", (LOW,), (SHOP, NEWS)), {LETTER: 160}, turns=turns)
    run.repeats["low"] = list(repeats)
    assert (find_excuse(Late(LETTER, run, 0, 5)) == IN_BACKLOG) is holds


@pytest.mark.parametrize(("delay_s", "holds"), [(100, True), (200, False)])
def test_a_message_that_was_caught_is_excused_only_for_that_time(delay_s, holds):
    attempts = [(LETTER, at_main(20, 100, OutcomeKind.IN_DOUBT))]
    run = write_run(Setup("a", (MAIN,), (SHOP,)), {LETTER: 20 + delay_s}, attempts)
    run.mesh.ledger.caught[run.names[LETTER]] = ("main", 20)
    assert bool(find_excuse(Late(LETTER, run, 0, 5))) is holds


def judge_backlog(in_a_minute, *, is_refused):
    """Return the verdict on a backlog of the news that gets so many of the 20 turns of a minute."""
    setup = Setup("a", (replace(MAIN, habits=(Habit.CANNOT_PARSE,) * is_refused), LOW), (NEWS,))
    attempts = [(BURST[0], at_main(10, 11, OutcomeKind.MESSAGE_REFUSED))] * is_refused
    turns = {"low": [(60 * number / in_a_minute, 1) for number in range(5 * in_a_minute)]}
    run = write_run(setup, dict.fromkeys(BURST, math.inf), attempts, turns)
    return conclude(LAWS["mail"], Pair(setup, setup), Comparison({}, [], 0), 0, [run])


def test_only_a_refused_backlog_may_use_as_little_as_half_of_a_rate():
    assert_known(judge_backlog(12, is_refused=True), "backlog")
    assert_broken(judge_backlog(12, is_refused=False))
    assert_broken(judge_backlog(8, is_refused=True))


@pytest.mark.parametrize(("resumes_at", "lag_s"), [(100, 0), (200, 40)])
def test_the_turns_that_a_past_fault_has_cost_are_no_lag(resumes_at, lag_s):
    """The law judges the time from 160 s on. The base uses each turn, and the other run none before `resumes_at`."""
    stream = Stream("shop", 1, 0, 200)
    setup = Setup("a", (replace(MAIN, rate="30/minute"),), (stream,))
    messages = [Message(2 * number, stream, number) for number in range(100)]
    base = write_run(setup, {message: message.at for message in messages})
    arrivals = {message: message.at + resumes_at for message in messages}
    other = write_run(setup, arrivals, turns={"main": [(at, 1) for at in arrivals.values()]})
    assert compare(LAWS["fault"], base, other, set(messages[80:]), since=160).lag_s == lag_s


@pytest.mark.parametrize("is_refused", [True, False])
def test_mail_that_was_refused_as_spam_is_no_backlog_of_another_provider(is_refused):
    stream = replace(NEWS, name="offers")
    offers = [message._replace(stream=stream) for message in BURST]
    setup = Setup("a", (replace(MAIN, habits=(Habit.FILTERS_SPAM,)), LOW), (stream,))
    attempts = [(offer, at_main(10, 11, OutcomeKind.MESSAGE_REFUSED)) for offer in offers if is_refused]
    assert any(list_unused_rates(write_run(setup, dict.fromkeys(offers, math.inf), attempts))) is not is_refused


@pytest.mark.parametrize(("late_count", "holds"), [(1, True), (20, False)])
def test_only_a_few_messages_of_a_backlog_may_slip_into_the_next_hidden_minute(late_count, holds):
    stream = Stream("shop", 3, 0, 20)
    setup = Setup("a", (replace(MAIN, habits=(Habit.RATE_BY_MINUTE,)),), (stream,))
    messages = [Message(0, stream, number) for number in range(30 + late_count)]
    base = write_run(setup, dict.fromkeys(messages, 10))
    arrivals = dict.fromkeys(messages[:30], 9) | dict.fromkeys(messages[30:], 69)
    other = write_run(setup, arrivals, turns={"main": [(at, 1) for at in arrivals.values()]})
    verdict = conclude(LAWS["mail"], Pair(setup, setup), compare(LAWS["mail"], base, other, set(messages)), 50, ())
    assert (not verdict.breach, bool(verdict.known)) == (holds, holds)


def test_each_known_cause_has_a_share():
    assert set(SHARES) == {*CAUSES, *OF_UNUSED_RATES, NEXT_MINUTE}
