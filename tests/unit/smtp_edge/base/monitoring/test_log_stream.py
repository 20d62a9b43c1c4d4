"""A log whose reader stalls or has gone blocks nobody, and the lines that it drops are counted."""

import os
from collections.abc import Iterator
from typing import BinaryIO

import pytest
from structlog.testing import capture_logs

from smtp_edge.base.monitoring import log_stream
from smtp_edge.base.monitoring.log_stream import LogStream

LIMIT_S = 60


@pytest.fixture
def pipe() -> Iterator[tuple[BinaryIO, LogStream]]:
    reading, writing = os.pipe()
    with open(reading, "rb") as reader, open(writing, "w") as writer:
        yield reader, LogStream(writer)


@pytest.mark.parametrize("is_blocking", [True, False])
def test_lines_beyond_the_buffer_are_dropped_whole_and_reported_when_the_reader_is_back(
    pipe: tuple[BinaryIO, LogStream], is_blocking: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    reader, stream = pipe
    os.set_blocking(stream.fileno(), is_blocking)
    lines = [b"%d" % number * 999_999 + b"\n" for number in range(7)]
    with capture_logs() as entries:
        for line in lines:
            stream.write(line.decode())
        assert stream.loss == (3, True, "its reader does not keep up")
        assert not stream.drain(0)
        assert [reader.readline() for _ in range(4)] == lines[:4]
        assert stream.drain(LIMIT_S)
        stream.write("the next line\n")
        assert reader.readline() == b"the next line\n"
        assert stream.drain(LIMIT_S)
    assert [(entry["event"], entry["lines"]) for entry in entries] == [("log.dropped", 3)]
    monkeypatch.setattr(log_stream, "SHOWN_S", 0)
    assert not stream.loss.is_recent


def test_lines_for_a_reader_that_has_gone_are_counted(pipe: tuple[BinaryIO, LogStream]) -> None:
    reader, stream = pipe
    reader.close()
    stream.write("one\ntwo\n")
    assert stream.drain(LIMIT_S)
    assert stream.loss == (2, True, "Broken pipe")
