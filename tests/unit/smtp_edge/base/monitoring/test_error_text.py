"""Exceptions are described without the marks of Python."""

from __future__ import annotations

import ssl

import pytest

from smtp_edge.base.monitoring.error_text import describe_error
from smtp_edge.base.monitoring.log_formats import TextFormat


@pytest.mark.parametrize(
    ("error", "text"),
    [
        (FileNotFoundError(2, "No such file or directory", "a.pem"), "No such file or directory: 'a.pem'"),
        (ssl.SSLError(1, "[SSL: WRONG_VERSION_NUMBER] wrong version number (_ssl.c:992)"), "wrong version number"),
        (ConnectionResetError(), "connection reset"),
        (EOFError(), "EOF error"),
        (TimeoutError(), "no answer in time"),
        (KeyError("hosts"), "'hosts' is missing"),
        (ValueError("the port is 0"), "the port is 0"),
    ],
)
def test_an_error_is_described_in_words(error: Exception, text: str) -> None:
    assert describe_error(error) == text


def test_a_text_log_line_has_no_python_values() -> None:
    event = {"event": "said", "to": ["a@b.example", "c@d.example"], "none": None, "up": True, "by": {"a": 1, "b": 2}}
    assert (
        TextFormat("mx1")
        .render("info", event, 0)
        .endswith(" to=a@b.example,c@d.example none= up=true by=a:1,b:2 node=mx1")
    )


def test_the_reason_of_a_warning_loses_the_error_number() -> None:
    line = TextFormat("mx1")(
        None, "warning", {"event": "failed", "reason": "cannot read: [Errno 13] Permission denied"}
    )
    assert "reason='cannot read: Permission denied'" in line
