"""Tokens and what they let in: pure."""

from datetime import UTC, datetime, timedelta

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gossip.linkstate import NodeId
from smtp_edge.setup.enrollment.invitation import Invitation, InvitationError, Token, build_proof, is_proof

NOW = datetime(2026, 1, 2, 3, 4, 5, tzinfo=UTC)
SECRET = bytes(range(16))
TOKEN = Token(NodeId("ab" * 16), NOW, SECRET, "mx1.example.org:7900")


@given(
    st.binary(min_size=16, max_size=16),
    st.binary(min_size=16, max_size=16),
    st.integers(0, 2**32 - 1),
    st.sampled_from(["mx1.example.org:7900", "192.0.2.1:1", "[2001:db8::1]:65535"]),
)
def test_a_printed_token_is_read_back(authority: bytes, secret: bytes, ends: int, address: str) -> None:
    token = Token(NodeId(authority.hex()), datetime.fromtimestamp(ends, UTC), secret, address)
    assert Token.parse(f" {token}\n") == token


@given(st.text() | st.text("smi1-abc234@.:[]").map(lambda text: f"smi1-{text}@mx:1"))
def test_any_other_text_is_refused_with_a_way_out(text: str) -> None:
    with pytest.raises(InvitationError, match="copy all of"):
        Token.parse(text)


def test_a_token_that_lost_its_last_characters_is_refused() -> None:
    digits, _, address = str(TOKEN).partition("@")
    for cut in (1, 2, 10):
        with pytest.raises(InvitationError, match="invitation is incomplete"):
            Token.parse(f"{digits[:-cut]}@{address}")


def test_a_proof_covers_side_certificate_and_payload() -> None:
    proof = build_proof(SECRET, "node", b"certificate", "payload")
    assert is_proof(proof, SECRET, "node", b"certificate", "payload")
    assert not is_proof(proof, SECRET, "authority", b"certificate", "payload")
    assert not is_proof(proof, SECRET, "node", b"another", "payload")
    assert not is_proof(proof, SECRET, "node", b"certificate", "another")
    assert not is_proof(proof, bytes(16), "node", b"certificate", "payload")
    assert not is_proof(None, SECRET, "node", b"certificate", "payload")


@pytest.mark.parametrize(
    ("names", "name", "joined", "late_s", "refusal"),
    [
        ("mx4", "mx4", 0, -1, ""),
        ("mx-*", "mx-7", 0, -1, ""),
        ("mx4", "mx5", 0, -1, "the invitation is for mx4, not for mx5"),
        ("*", "mx4", 1, -1, "it was used already"),
        ("*", "mx4", 0, 0, "the invitation ended at 2026-01-02 03:04 UTC"),
    ],
)
def test_an_invitation_admits_only_joiners_within_its_terms(
    names: str, name: str, joined: int, late_s: int, refusal: str
) -> None:
    invitation = Invitation(SECRET, names, 1, NOW, joined)
    found = invitation.find_refusal(name, NOW + timedelta(seconds=late_s))
    assert found.partition(";")[0] == refusal
