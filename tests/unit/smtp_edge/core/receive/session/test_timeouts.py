"""How long a client may let us wait."""

import asyncio
import time

import pytest

from smtp_edge.config.sections.listeners import LimitsSettings, ListenerSettings
from smtp_edge.core.receive.session.timeouts import (
    DATA_SLOW,
    DATA_TIMEOUT,
    IDLE,
    ODD_END,
    SESSION_OVER,
    SlowClientWatch,
    compute_check_interval_s,
)
from tests.support.parts.session_harness import REPAIR, TLS, SessionOrdeal

SETTINGS = ListenerSettings(idle_timeout_s=300)
LIMITS = LimitsSettings(session_s_max=7200, data_bytes_per_s_min=100, data_window_s=60)
NO_LIMITS = LimitsSettings(session_s_max=0, data_bytes_per_s_min=0)


def test_silence_before_a_command_ends_the_session() -> None:
    watch = SlowClientWatch(SETTINGS, LIMITS, 0)
    watch.await_client(10)
    assert watch.find_timeout(309) is None
    assert watch.find_timeout(310) == IDLE


def test_a_command_has_to_be_whole_in_time() -> None:
    watch = SlowClientWatch(SETTINGS, LIMITS, 0)
    watch.await_client(0)
    for second in range(0, 300, 10):
        watch.received_count += 1
        assert watch.find_timeout(second) is None
    assert watch.find_timeout(300) == IDLE


def test_no_time_runs_while_we_work() -> None:
    watch = SlowClientWatch(SETTINGS, LIMITS, 0)
    watch.await_client(0)
    watch.stop()
    assert watch.find_timeout(100_000) is None


def test_mail_data_may_pause_but_not_for_long() -> None:
    watch = SlowClientWatch(SETTINGS, NO_LIMITS, 0)
    watch.await_client(0, data=True)
    watch.received_count += 1
    assert watch.find_timeout(299) is None
    assert watch.find_timeout(598) is None
    assert watch.find_timeout(599) == DATA_TIMEOUT


def test_mail_data_that_drips_ends_the_session() -> None:
    watch = SlowClientWatch(SETTINGS, LIMITS, 0)
    watch.await_client(0, data=True)
    watch.received_count += 6000
    assert watch.find_timeout(60) is None
    watch.received_count += 5999
    assert watch.find_timeout(119) is None
    assert watch.find_timeout(120) == DATA_SLOW


def test_the_rate_is_an_average_over_the_window_of_mail_data_alone() -> None:
    watch = SlowClientWatch(SETTINGS, LIMITS, 0)
    watch.await_client(0)
    assert watch.find_timeout(200) is None
    watch.await_client(200, data=True)
    assert watch.find_timeout(259) is None
    watch.await_client(259, data=True)  # the next chunk of the same message goes on in the same window
    assert watch.find_timeout(260) == DATA_SLOW


def test_a_session_ends_between_transactions_and_much_later_within_one() -> None:
    watch = SlowClientWatch(SETTINGS, LIMITS, 0)
    watch.await_client(7199)
    assert watch.find_timeout(7199.5) is None
    assert watch.find_timeout(7200) == SESSION_OVER
    watch.between_transactions = False
    assert watch.find_timeout(7200) is None
    watch.await_client(14_400)
    assert watch.find_timeout(14_400) == SESSION_OVER


def test_no_limit_means_no_limit() -> None:
    watch = SlowClientWatch(SETTINGS, NO_LIMITS, 0)
    watch.await_client(1_000_000)
    assert watch.find_timeout(1_000_001) is None


def test_looks_are_frequent_enough() -> None:
    assert compute_check_interval_s(SETTINGS, NO_LIMITS) == 1.0
    assert compute_check_interval_s(SETTINGS, LimitsSettings(data_bytes_per_s_min=1, data_window_s=2)) == 0.2
    assert compute_check_interval_s(ListenerSettings(idle_timeout_s=0.05), NO_LIMITS) == 0.01


@pytest.mark.parametrize("said", [[b"EHLO x\r\n"], [b"EHLO x\r\n", b"AUTH LOGIN\r\n"]], ids=["a command", "a response"])
def test_a_line_that_comes_in_drops_gets_no_more_time(said: list[bytes]) -> None:
    loop = asyncio.new_event_loop()
    ordeal = SessionOrdeal(loop, TLS)
    for segment in said:
        ordeal.say(segment)
    waits_since = time.monotonic()
    for drop in (b"c", b"3", b"V"):
        ordeal.say(drop)
    assert ordeal.session.watch.find_timeout(waits_since + SETTINGS.idle_timeout_s) == IDLE
    ordeal.end()
    loop.close()


@pytest.mark.parametrize(
    ("end", "is_told"),
    [(b"\n.\n", True), (b"\n.\r\n", True), (b"\r\n.\nQUIT\r\n", True), (b"\r\r\n.\r\r\n", True), (b"\n.\nx", False)],
)
def test_a_timeout_after_a_malformed_final_dot_names_the_cause(end: bytes, is_told: bool) -> None:
    loop = asyncio.new_event_loop()
    ordeal = SessionOrdeal(loop, REPAIR)
    for line in (b"HELO a\r\n", b"MAIL FROM:<>\r\n", b"RCPT TO:<a@here.test>\r\n", b"DATA\n", b"text" + end):
        ordeal.say(line)
    for later_s in (0, 11):
        loop.call_soon(ordeal.session.check_timeout, time.monotonic() + later_s)
    replies = ordeal.say(b"")
    ordeal.end()
    loop.close()
    assert replies == [ODD_END.line] * is_told
    assert ordeal.acceptor.messages == []


def test_a_reply_is_owed_from_the_first_check_until_the_next_command_or_the_turn_of_the_client() -> None:
    watch = SlowClientWatch(ListenerSettings("127.0.0.1:25"), LimitsSettings(), 0)
    owed = []
    for now, step in enumerate((watch.stop, None, watch.stop, lambda: watch.await_client(3), None)):
        if step is not None:
            step()
        watch.find_timeout(now)
        owed.append(watch.owed_since)
    assert owed == [0, 0, 2, None, None]
