"""The `ratelimit` sink gives each user, sender and client its own allowance."""

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from smtp_edge.features.builtin_sinks.ratelimit import RateLimit
from smtp_edge.sinks.api import Envelope
from smtp_edge.sinks.testing import CLIENT, FakeNode, ask

MAIL = b"Subject: x\r\n\r\nhello\r\n"


def build(folder: Path, by: Any, **limits: int) -> RateLimit:
    """Return a sink whose node outlives one session."""
    sink = RateLimit(by, **limits)
    sink.node = FakeNode(folder)
    return sink


async def test_mail_from_a_peer_is_not_counted_again(tmp_path: Path) -> None:
    sink = build(tmp_path, "sender", messages=1)
    peer, envelope = replace(CLIENT, peer_id="a" * 32), Envelope("a@x.test", ())
    assert [await sink.mail(peer, envelope) for _ in range(2)] == [None, None]


@pytest.mark.parametrize(
    ("by", "same", "other"),
    [
        ("user", {"user": "sue"}, {"user": "tom"}),
        ("client", {"address": "192.0.2.1"}, {"address": "192.0.2.2"}),
        ("client", {"address": "2001:db8::1"}, {"address": "2001:db8:0:1::1"}),
    ],
)
async def test_each_has_an_allowance_of_its_own(
    tmp_path: Path, by: str, same: dict[str, str], other: dict[str, str]
) -> None:
    sink = build(tmp_path, by, messages=1)
    replies = [(await ask(sink, MAIL, client=replace(CLIENT, **who))).reply for who in (same, same, other)]  # type: ignore[arg-type]
    assert [reply[:9] for reply in replies] == ["", "450 4.7.1", ""]
    assert replies[1].startswith("450 4.7.1 too many messages, try again in ")


@pytest.mark.parametrize(("by", "taken"), [("sender", ["", "", "450"]), ("sender domain", ["", "450", "450"])])
async def test_senders_count_by_address_or_domain(tmp_path: Path, by: str, taken: list[str]) -> None:
    sink = build(tmp_path, by, messages=1)
    senders = ("a@x.test", "b@x.test", "A+tag@X.test")
    assert [(await ask(sink, MAIL, sender=sender)).reply[:3] for sender in senders] == taken


async def test_a_client_has_all_addresses_of_its_ipv6_network(tmp_path: Path) -> None:
    sink = build(tmp_path, "client", messages=1)
    clients = [replace(CLIENT, address=f"2001:db8::{number}") for number in (1, 2)]
    assert [(await ask(sink, MAIL, client=client)).reply[:3] for client in clients] == ["", "450"]


async def test_recipients_beyond_it_are_refused_one_by_one_and_who_has_no_key_is_not_counted() -> None:
    sink = RateLimit("sender", recipients=2)
    outcome = await ask(sink, MAIL, recipients=("a@x.test", "b@x.test", "c@x.test"))
    assert outcome.recipients == ("a@x.test", "b@x.test")
    assert (await ask(sink, MAIL, sender="")).reply == ""


@pytest.mark.parametrize(
    ("settings", "words"),
    [
        ({"by": "user"}, "set a positive limit"),
        ({"messages": -1}, "set a positive limit"),
        ({"messages": 1, "per_s": 0}, "above 0"),
    ],
)
def test_settings_that_mean_nothing_are_named(settings: dict[str, object], words: str) -> None:
    with pytest.raises(ValueError, match=words):
        RateLimit(**settings)  # type: ignore[arg-type]
