"""Exceptions are described without secrets and without the marks of Python."""

import ssl

import pytest

from smtp_edge.base.monitoring.error_text import describe_error
from smtp_edge.base.monitoring.log_formats import ColouredFormat, JsonFormat, LineFormat, TextFormat
from smtp_edge.base.monitoring.problems import tidy_line


@pytest.mark.parametrize(
    ("error", "text"),
    [
        (FileNotFoundError(2, "No such file or directory", "a.pem"), "No such file or directory: 'a.pem'"),
        (ssl.SSLError(1, "[SSL: WRONG_VERSION_NUMBER] wrong version number (_ssl.c:992)"), "wrong version number"),
        (
            OSError("Cannot connect to a:1 ssl:<ssl.SSLContext object at 0x7eff0106d2e0> [None]"),
            "Cannot connect to a:1",
        ),
        (
            OSError("Cannot connect to a:1 ssl:default [Connection refused]"),
            "Cannot connect to a:1 [Connection refused]",
        ),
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


@pytest.mark.parametrize(
    ("text", "shown"),
    [
        ('missing "=" after "pgsql://ann:s3/c@t@db:5/mail"', 'missing "=" after "pgsql://ann:***@db:5/mail"'),
        ('invalid percent-encoded token: "s3%"', 'invalid percent-encoded token: "***"'),
        ("400, message='bad', url='https://a.example/T1/s3?x=1'", "400, message='bad', url='https://a.example/***'"),
        ("Connection timeout to host http://a.example:81/s3", "Connection timeout to host http://a.example:81/***"),
        ("'ann:s3@a.example:25' is not a host name", "'ann:***@a.example:25' is not a host name"),
        ("No such file: 'whsec_czNjcmV0cw=='", "No such file: 'whsec_***'"),
        ("GET /in?a=1&api_key=s3&b=2 failed", "GET /in?a=1&api_key=***&b=2 failed"),
        ("host=db password='s 3' sslpassword=s3 user=ann", "host=db password=*** sslpassword=*** user=ann"),
        ("{'Authorization': 'Bearer s3.x'}", "{'Authorization': 'Bearer ***'}"),
    ],
)
def test_a_secret_is_removed(text: str, shown: str) -> None:
    assert describe_error(ValueError(text)) == shown
    assert describe_error(ValueError(shown)) == shown


@pytest.mark.parametrize(
    "text",
    [
        "550 see https://help.example/mail/?p=Unsolicited or write to ann@help.example",
        "postgresql://ann@db:5432/mail: password authentication failed",
    ],
)
def test_a_text_without_a_secret_is_kept(text: str) -> None:
    assert describe_error(ValueError(text)) == text


@pytest.mark.parametrize("form", [TextFormat, JsonFormat, ColouredFormat])
def test_neither_a_traceback_nor_a_library_logs_a_secret(form: type[LineFormat]) -> None:
    error = RuntimeError("failed")
    error.__cause__ = ValueError("db://ann:hunter2@db")
    line = form("mx1")(None, "error", {"event": "library", "message": "at db://bob:hunter2@db", "exc_info": error})
    assert "hunter2" not in line
    assert "ann:***@db" in line
    assert "bob:***@db" in line


def test_a_secret_is_removed_before_a_line_is_cut() -> None:
    assert "hunter2" not in tidy_line(f"db://ann:{'hunter2' * 60}@db")
