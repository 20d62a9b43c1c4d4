"""The addresses in MAIL and RCPT as trusted old devices write them."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from smtp_edge.base.smtp.address import SyntaxFault, parse_mailbox
from smtp_edge.base.smtp.loose_path import read_loose_path
from smtp_edge.core.receive.session.command_parser import decode_loosely, parse_path_argument

MAILBOXES = st.builds(
    "{}@{}".format,
    st.sampled_from(["a", "a.b", "o'a+b=c", "ä", '""', '"a"', '"a b"', '"a@b"', '"<(a,\\";:\\\\"']),
    st.sampled_from(["x", "x.test", "[192.0.2.1]", "[IPv6:::1]"]),
)
WRAPPERS = st.sampled_from(["<{}>", "Front Desk <{}>", '"a, <b@y>" <{}>', "b@y <{}>", " {} ", "{} (b@y (c))", "(c){}"])


def read(text: str) -> str:
    return parse_path_argument(f"FROM:{text}", "FROM", null_allowed=True, read=read_loose_path).address


@pytest.mark.parametrize(
    ("text", "address"),
    [
        ("a@x", "a@x"),
        ('"Desk"<a@x>', "a@x"),
        ("<a@x>;", "a@x"),
        ("a@x>", "a@x"),
        ("<team: a@x;>", "a@x"),
        ("<@y,@z:a@x>", "a@x"),
        ("<a . b @ x.>", "a.b@x"),
        ('<"a"."b"@x>', "a.b@x"),
        ('<"a@x">', "a@x"),
        ("<a\\ b@x>", '"a b"@x'),
        ("<.a..b@x>", '".a..b"@x'),
        ("<a@y@x>", '"a@y"@x'),
        ("<Desk <>>", ""),
    ],
)
def test_the_address_is_found(text: str, address: str) -> None:
    assert read(text) == address


@pytest.mark.parametrize(
    "text", ["<john smith@x>", "<a@x, b@x>", "<<a@x> <b@x>>", "<a@x, Bob <b@x>>", "<a@x", '<"a@x>', "<\ufffd@x>", ""]
)
def test_nothing_is_guessed(text: str) -> None:
    with pytest.raises(SyntaxFault):
        read(text)


@given(MAILBOXES, st.lists(WRAPPERS, max_size=3))
def test_names_comments_and_brackets_change_neither_address_nor_parameters(mailbox: str, wrappers: list[str]) -> None:
    text = mailbox
    for wrapper in wrappers:
        text = wrapper.format(text)
    assert read_loose_path(f"<{text}> SIZE=1") == (mailbox, " SIZE=1")


@given(st.lists(st.sampled_from([*(bytes([each]) for each in b'<>"()\\@.,;:[] \r\0\xff'), b"a", b"a@x"]), max_size=9))
def test_any_text_is_refused_or_gives_an_address_of_the_strict_grammar(pieces: list[bytes]) -> None:
    try:
        address = read(f"<{decode_loosely(b''.join(pieces))}>")
    except SyntaxFault:
        return
    assert address.isprintable()
    assert not address or parse_mailbox(address) == address == read(f"<{address}>")
