"""Logging must not be able to hurt mail."""

import asyncio
import errno
import io
import json
import logging
import sys
from collections.abc import Iterator
from datetime import UTC, datetime

import msgspec
import pytest
import structlog
from hypothesis import example, given
from hypothesis import strategies as st

from smtp_edge.base.monitoring.log_formats import LineTimestamp, Record, TextFormat, escape
from smtp_edge.base.monitoring.logs import (
    BUSY_LINES,
    GATHER_LINES_MAX,
    GATHER_S,
    Outlet,
    configure_logs,
    record_writer,
    round_s,
)
from tests.waiting import LIMIT_S


class FullDisk(io.StringIO):
    def write(self, text: str) -> int:
        raise OSError(errno.ENOSPC, "No space left on device")

    def flush(self) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")


def test_a_line_that_cannot_be_written_is_dropped() -> None:
    out = Outlet(FullDisk())
    out.write_now("a line")
    out.stream = stream = io.StringIO()
    out.write_now("the next line")
    assert stream.getvalue() == "the next line\n"


def test_logging_to_a_closed_stream_raises_nothing() -> None:
    closed = io.StringIO()
    closed.close()
    Outlet(closed).write_now("a line")


def test_a_line_is_written_to_an_open_stream() -> None:
    stream = io.StringIO()
    Outlet(stream).write_now("a line")
    assert stream.getvalue() == "a line\n"


def test_no_control_character_reaches_a_line() -> None:
    event = {"reply": "450 a\x1b[2Jb\r\nc\x85 grün \u202e", "count": 3, "names": ["x"]}
    assert escape(None, "info", event) == {
        "reply": "450 a\\x1b[2Jb\\r\\nc\\x85 grün \\u202e",
        "count": 3,
        "names": ["x"],
    }


def outlet() -> tuple[Outlet, io.StringIO]:
    stream = io.StringIO()
    return Outlet(stream), stream


def test_without_a_loop_a_line_is_written_at_once() -> None:
    out, stream = outlet()
    out.info("one")
    assert stream.getvalue() == "one\n"


async def test_lines_are_gathered_for_a_moment() -> None:
    out, stream = outlet()
    out.info("one")
    out.debug("two")
    assert stream.getvalue() == ""
    async with asyncio.timeout(LIMIT_S):
        while not stream.getvalue():  # noqa: ASYNC110
            await asyncio.sleep(GATHER_S)
    assert stream.getvalue() == "one\ntwo\n"
    out.info("three")
    async with asyncio.timeout(LIMIT_S):
        while "three" not in stream.getvalue():  # noqa: ASYNC110
            await asyncio.sleep(GATHER_S)


@pytest.mark.parametrize(("count", "timers_count"), [(BUSY_LINES - 1, 1), (BUSY_LINES, 2)])
async def test_only_a_busy_node_gathers_longer(monkeypatch: pytest.MonkeyPatch, count: int, timers_count: int) -> None:
    (out, stream), timers = outlet(), []
    with monkeypatch.context() as patch:
        patch.setattr(asyncio.get_running_loop(), "call_later", lambda _delay_s, *call: timers.append(call))
        for number in range(count):
            out.info(str(number))
        for work, *arguments in timers:  # it grows meanwhile
            assert stream.getvalue() == ""
            work(*arguments)
    assert (len(timers), stream.getvalue().count("\n")) == (timers_count, count)


async def test_a_warning_is_written_at_once_behind_what_came_before() -> None:
    out, stream = outlet()
    out.info("one")
    out.warning("two")
    assert stream.getvalue() == "one\ntwo\n"


async def test_many_lines_wait_for_nobody() -> None:
    out, stream = outlet()
    for number in range(GATHER_LINES_MAX):
        out.info(str(number))
    assert stream.getvalue().count("\n") == GATHER_LINES_MAX


def test_a_loop_that_has_ended_holds_nothing_back() -> None:
    out, stream = outlet()

    async def say() -> None:
        out.info("one")

    asyncio.run(say())

    async def say_more() -> None:
        out.info("two")
        async with asyncio.timeout(LIMIT_S):
            while not stream.getvalue():  # noqa: ASYNC110
                await asyncio.sleep(GATHER_S)

    asyncio.run(say_more())
    assert stream.getvalue() == "one\ntwo\n"


@pytest.mark.usefixtures("as_before")
def test_an_exception_stands_in_its_line(monkeypatch: pytest.MonkeyPatch) -> None:
    stream = io.StringIO()
    monkeypatch.setattr(sys, "stderr", stream)
    configure_logs("json", "info", "mx1")
    try:
        raise ValueError("no\nway")
    except ValueError:
        structlog.get_logger().exception("bad", thing=b"x")
    line = json.loads(stream.getvalue())
    assert (line["event"], line["level"], line["node"], line["thing"]) == ("bad", "error", "mx1", "b'x'")
    assert "ValueError: no\nway" in line["exception"]
    assert datetime.fromisoformat(line["timestamp"]).tzinfo is UTC


@pytest.mark.usefixtures("as_before")
def test_a_line_for_a_file_is_text_that_people_and_programs_read(monkeypatch: pytest.MonkeyPatch) -> None:
    stream = io.StringIO()
    monkeypatch.setattr(sys, "stderr", stream)
    configure_logs("console", "info", "mx1")
    log = structlog.get_logger()
    log.info("attempt", queue_id="Q1", tls="", reply="250 2.0.0 Ok", count=3, said="a\x1b[2Jb\u202e", pair='a="b"')
    try:
        raise ValueError("no \x1b[2J way")
    except ValueError:
        log.exception("bad")
    first, second, *trace = stream.getvalue().splitlines()
    stamp, _, told = first.partition(" ")
    assert datetime.fromisoformat(stamp).tzinfo is UTC
    words = "queue_id=Q1 tls= reply='250 2.0.0 Ok' count=3 said=a\\x1b[2Jb\\u202e pair='a=\"b\"' node=mx1"
    assert told == f"[info     ] attempt                  {words}"
    assert "[error    ] bad " in second
    assert trace[0].startswith("| Traceback")
    assert trace[-1] == "| ValueError: no \\x1b[2J way"


@pytest.mark.usefixtures("as_before")
def test_colours_are_for_terminals(monkeypatch: pytest.MonkeyPatch) -> None:
    class Terminal(io.StringIO):
        def isatty(self) -> bool:
            return True

    stream = Terminal()
    monkeypatch.setattr(sys, "stderr", stream)
    configure_logs("console", "info", "mx1")
    structlog.get_logger().info("attempt", reply="250\x1b[2J")
    assert "\x1b[" in stream.getvalue()
    assert "250\\x1b[2J" in stream.getvalue()


@pytest.mark.parametrize("now", [0.0, 1_764_139_165.0, 1_764_139_165.999_999_9, 1_764_139_166.25])
def test_a_stamp_is_the_time_to_the_microsecond(now: float) -> None:
    assert abs(datetime.fromisoformat(LineTimestamp().at(now)).timestamp() - now) <= 1e-6


def test_a_stamp_follows_the_seconds_in_both_directions() -> None:
    stamp = LineTimestamp()
    assert [stamp.at(now)[17:] for now in (1.5, 1.75, 2.0, 1.0)] == [
        "01.500000Z",
        "01.750000Z",
        "02.000000Z",
        "01.000000Z",
    ]


@pytest.fixture
def as_before() -> Iterator[None]:
    """What is set for the whole process is put back."""
    handlers, level = logging.root.handlers[:], logging.root.level
    yield
    configure_logs("console", "info", "")
    structlog.reset_defaults()
    logging.root.handlers[:], logging.root.level = handlers, level


@pytest.mark.usefixtures("as_before")
def test_level_and_format_change_for_loggers_that_have_spoken_already(monkeypatch: pytest.MonkeyPatch) -> None:
    stream = io.StringIO()
    monkeypatch.setattr(sys, "stderr", stream)
    configure_logs("json", "warning", "mx1")
    log = structlog.get_logger()
    bound = log.bind(queue_id="Q")
    for level, form in (("warning", "json"), ("debug", "json"), ("error", "console")):
        configure_logs(form, level, "mx1")  # type: ignore[arg-type]
        for logger in (log, bound):
            logger.debug("small", step=level)
            logger.error("large", step=level)
    lines = stream.getvalue().splitlines()
    assert [("small" in line, "large" in line) for line in lines] == [
        (False, True),
        (False, True),
        (True, False),
        (False, True),
        (True, False),
        (False, True),
        (False, True),
        (False, True),
    ]
    assert [line.startswith("{") for line in lines] == [True] * 6 + [False] * 2


class Said(Record, frozen=True):
    event = "said"
    reply: str
    count: int = 0
    to: list[str] = msgspec.field(default_factory=list)


@pytest.mark.usefixtures("as_before")
async def test_a_line_that_is_composed_later_keeps_its_time_and_place(monkeypatch: pytest.MonkeyPatch) -> None:
    stream = io.StringIO()
    monkeypatch.setattr(sys, "stderr", stream)
    configure_logs("json", "info", "mx1")
    log = structlog.get_logger()
    record_writer(log)(Said("a\x1b"))
    log.info("between")
    record_writer(log)(Said("b"))
    log.warning("last")
    configure_logs("json", "warning", "mx1")
    record_writer(log)(Said("unwanted"))
    configure_logs("json", "info", "mx1")
    lines = list(map(json.loads, stream.getvalue().splitlines()))
    times = [line.pop("timestamp") for line in lines]
    assert times == sorted(times)
    assert [line["event"] for line in lines] == ["said", "between", "said", "last"]
    assert lines[0] == {"reply": "a\\x1b", "count": 0, "to": [], "event": "said", "level": "info", "node": "mx1"}


class SaidAloud(Said, frozen=True):
    aloud: bool = True


@pytest.mark.usefixtures("as_before")
async def test_records_of_one_event_may_differ_in_their_fields(monkeypatch: pytest.MonkeyPatch) -> None:
    stream = io.StringIO()
    monkeypatch.setattr(sys, "stderr", stream)
    configure_logs("console", "info", "mx1")
    log = structlog.get_logger()
    for record in (Said("a"), SaidAloud("b"), Said("c")):
        record_writer(log)(record)
    log.warning("last")
    assert ["aloud=true" in line for line in stream.getvalue().splitlines()] == [False, True, False, False]


TEXTS = st.text("a% ='\"\n\x1b\x7fé\u202e", max_size=3)


@pytest.mark.slow
@given(st.lists(st.builds(Said, TEXTS, st.integers(0, 2), st.lists(TEXTS, max_size=2)), min_size=1, max_size=4))
@example([Said("\x1b", 1), Said("\n", 1, ["x y"])])
@example([Said("a b", 1), Said("a b", 2)])
def test_lines_that_are_composed_together_are_the_same_as_one_by_one(records):
    form = TextFormat("mx 1")
    singly = [form.render_all([record], [at])[0] for at, record in enumerate(records)]
    assert form.render_all(records, range(len(records))) == singly


def test_durations_are_rounded_to_few_digits():
    assert list(map(repr, map(round_s, (0.0, 0.00004, 0.00337, 12.34567)))) == ["0.0", "0.0", "0.0034", "12.3457"]


class Sent(Record, frozen=True):
    event = "attempt"
    message_id: str
    to: list[str]
    reply: str


@pytest.mark.usefixtures("as_before")
@pytest.mark.parametrize("form", ["json", "console"])
def test_local_parts_can_be_hidden_in_every_kind_of_line(monkeypatch: pytest.MonkeyPatch, form: str) -> None:
    stream = io.StringIO()
    monkeypatch.setattr(sys, "stderr", stream)
    configure_logs(form, "info", "mx1", hides_local_parts=True)  # type: ignore[arg-type]
    log = structlog.get_logger()
    record_writer(log)(Sent("<1@app.example>", ["ann@a.example", '"ann b"@b.example'], "550 <o'ann+x@c.example> gone"))
    log.warning("odd", by={"jöann@d.example": ValueError("to:ann@e.example")})
    log.error("bug", exc_info=KeyError("ann@f.example"))
    log.info("mail.refused", sender="ann")
    log.info("mail.refused", sender="ann b@g.example")
    text = stream.getvalue()
    assert "ann" not in text
    assert [f"***@{letter}.example" in text for letter in "abcdef"] == [True] * 6
    assert "<1@app.example>" in text


def test_an_error_is_logged_although_its_traceback_cannot_be_written(monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(*_arguments: object) -> None:
        raise OSError(errno.EMFILE, "Too many open files")

    monkeypatch.setattr(structlog.processors, "format_exc_info", fail)
    line = TextFormat("mx1")(None, "error", {"event": "dispatcher.bug", "exc_info": ValueError()})
    assert line.endswith("node=mx1\n| the traceback cannot be written: OSError")
