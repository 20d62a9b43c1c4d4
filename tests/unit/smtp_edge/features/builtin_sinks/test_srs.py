"""The `srs` sink. tests/e2e/sinks/test_checks.py compares its addresses with those of postsrsd."""

from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from smtp_edge.base.smtp.address import parse_mailbox, quote_local
from smtp_edge.features.builtin_sinks.srs import INVALID, SRS, Scheme
from smtp_edge.sinks.testing import ask

SECRET, DAY, MAIL = b"0123456789abcdef", 20_000, b"Subject: x\r\n\r\nhello\r\n"
SCHEME = Scheme("fwd.example", (SECRET,))
REWRITTEN = SCHEME.forward("Ann@example.net", DAY)


@pytest.fixture
def sink(tmp_path: Path) -> SRS:
    (tmp_path / "secret").write_bytes(b"\xef\xbb\xbf" + SECRET + b"\r\n\r\nan older one\r\n")
    return SRS("fwd.example", str(tmp_path / "secret"), ["example.org"], now=lambda: DAY * 86400)


@given(st.text('aB=+-@." ö', min_size=1, max_size=12))
def test_an_address_comes_back_as_it_was(local: str) -> None:
    address = f"{quote_local(local)}@example.net"
    assert SCHEME.reverse(parse_mailbox(SCHEME.forward(address, DAY)), DAY) == address


@given(st.text('SRS01=+aA2ö"', max_size=20))
def test_no_made_up_address_is_accepted(rest: str) -> None:
    assert SCHEME.reverse(f"SRS0={rest}@fwd.example", DAY) is None
    assert SCHEME.reverse(f"SRS1={rest}=a.test==x@fwd.example", DAY) is None


@pytest.mark.parametrize(("days", "valid"), [(-2, False), (-1, True), (21, True), (22, False)])
def test_an_address_expires(days: int, valid: bool) -> None:
    assert (SCHEME.reverse(REWRITTEN, DAY + days) is not None) == valid


def test_further_forwarders_return_a_bounce_to_the_first() -> None:
    second, third = Scheme("two.example", (b"2",)), Scheme("three.example", (b"3",))
    assert third.reverse(third.forward(second.forward(REWRITTEN, DAY), DAY), DAY) == REWRITTEN


@pytest.mark.parametrize(
    ("sender", "sent_as"),
    [("Ann@example.net", REWRITTEN), ("", ""), ("a@Example.org", "a@Example.org"), (REWRITTEN, REWRITTEN)],
)
async def test_only_foreign_senders_are_rewritten(sink: SRS, sender: str, sent_as: str) -> None:
    outcome = await ask(sink, MAIL, sender=sender, with_expansion=True)
    assert (outcome.sender, outcome.content, outcome.expanded) == (sent_as, MAIL, ())


@pytest.mark.parametrize(
    "address", [REWRITTEN.lower(), Scheme("fwd.example", (b"an older one",)).forward("ann@example.net", DAY)]
)
async def test_a_bounce_returns_to_the_sender(sink: SRS, address: str) -> None:
    outcome = await ask(sink, MAIL, sender="", recipients=[address], with_expansion=True)
    assert outcome.expanded[0][1].recipients == ("ann@example.net",)


async def test_a_forged_address_is_refused(sink: SRS) -> None:
    assert (await ask(sink, MAIL, recipients=[REWRITTEN.replace("=Ann@", "=eve@")])).reply == str(INVALID.reply)


def test_a_short_secret_is_refused(tmp_path: Path) -> None:
    (tmp_path / "secret").write_text("short\n")
    with pytest.raises(ValueError, match="at least 16 bytes"):
        SRS("fwd.example", str(tmp_path / "secret"))
