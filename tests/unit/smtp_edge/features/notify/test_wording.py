"""The text of notices, and the board that carries findings to other nodes."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from smtp_edge.base.monitoring.findings import WARNING, Cause, Finding
from smtp_edge.features.notify.board import Board, decode_board, encode_board
from smtp_edge.features.notify.incidents import Grade, Mark, News, Sighting
from smtp_edge.features.notify.wording import build_sighting, make_harmless, write_notice

MANY = tuple(Sighting("exit-down", f"host{number}", Grade.OUTAGE, "é" * 450, "mx1") for number in range(100))


def test_a_notice_has_the_reply_the_way_of_the_mail_and_the_next_command():
    text = "ses refuses mail: 554 not verified: ann@example.net"
    sighting = build_sighting(Finding(Cause.EXIT_REFUSING, "ses", WARNING, text, nodes=("mx1",)))
    news = News(sighting, sighting.grade, Grade.WARNING, 1_800_000_000, 1_800_000_060)
    notice = write_notice([news], [sighting], "Mail now leaves through spare.")
    assert notice.title == "smtpmesh WARNING: ses refuses mail"
    assert notice.body.splitlines() == [
        "WARNING, worse than before: ses refuses mail: 554 not verified: (hidden)＠example.net",
        "Since 2027-01-15 08:00 UTC, seen by node mx1.",
        "Next: Fix what the reply names or ask the provider, reload, and test: smtpmesh send YOUR-ADDRESS --via ses",
        "More: smtpmesh docs on-call#exit-refusing",
        "",
        "Mail now leaves through spare.",
    ]


@pytest.mark.parametrize(
    "quoted", ["<ann@b.test>", '"ann lee"@b.test', "x@b.test,ann@b.test", "ännann@[192.0.2.1]", "/u?to=ann%40b.test"]
)
def test_no_address_is_passed_on(quoted):
    assert "ann" not in make_harmless(f"550 {quoted}: unknown")


def test_a_reply_calls_nobody_and_hides_no_link():
    assert make_harmless("@channel <!here>\r\n[ok](http://a.test)") == "＠channel ‹!here›  [ok] (http://a.test)"


def test_much_news_fits_into_one_message_of_discord():
    notice = write_notice([News(item, item.grade, Grade.OVER, 0, 0) for item in MANY[:50]], MANY, "x" * 5000)
    assert len(notice.title + notice.body) < 2000
    assert "49 more changes" in notice.body


def test_a_board_that_is_too_long_keeps_its_first_entries():
    text = encode_board(Board(seen=MANY, told={item.key: {"chat": Mark(1, Grade.OUTAGE)} for item in MANY}))
    assert len(text.encode()) <= 16_384
    assert decode_board(text).seen[:10] == MANY[:10]
    assert decode_board(text).told["host:host0"] == {"chat": Mark(1, Grade.OUTAGE)}


@given(st.lists(st.sampled_from('[]{}",:1é')).map("".join))
def test_a_damaged_board_counts_as_empty(text):
    assert decode_board('{"seen": [1' + text) == Board()
