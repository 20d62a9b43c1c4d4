"""Who wrote a message: the addresses in From, however programs and forgers write it."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from smtp_edge.base.smtp.headers.mailboxes import find_mailboxes

ANN, BOB = "ann@example.org", "bob@example.net"


@pytest.mark.parametrize(
    ("value", "addresses"),
    [
        (ANN, [ANN]),
        (f"Ann <{ANN}>", [ANN]),
        (f"{BOB} <{ANN}>", [ANN]),
        (f"{BOB} via Example <{ANN}>", [ANN]),
        (f'"{BOB}, Ann" <{ANN}>', [ANN]),
        (f"Ann ({BOB}) <{ANN}>", [ANN]),
        (f"Smith, Ann <{ANN}>", [ANN]),
        (f"Ann: Sales <{ANN}>", [ANN]),
        (f"Ann\r\n\t<{ANN}>,\r\n {BOB}", [ANN, BOB]),
        (f"Team: {ANN}, Bob <{BOB}>;", [ANN, BOB]),
        ("ann @ example.org", [ANN]),
        (f"<@relay.test,@b.test:{ANN}>", [ANN]),
        ('Ann <"a \\" b"@example.org>', ['"a \\" b"@example.org']),
        ("Undisclosed:;", []),
        ("", []),
        # what is invalid must not hide an author
        (f"{ANN} {BOB}", [ANN, BOB]),
        (f"Ann <{ANN}> <{BOB}>", [ANN, BOB]),
        (f"Ann <{ANN}", [ANN]),
        (f'"Ann <{ANN}>', [ANN]),
        (f"(Ann <{ANN}>", [ANN]),
    ],
)
def test_the_author_is_parsed_as_mail_readers_show_it(value: str, addresses: list[str]) -> None:
    assert find_mailboxes([value]) == addresses


@given(st.lists(st.sampled_from([*'"<>(),;:@\\ ', "a", "b.c", "\r\n "]), max_size=30).map("".join))
def test_any_text_has_addresses_or_none(value: str) -> None:
    assert all("@" in address for address in find_mailboxes([value]))
