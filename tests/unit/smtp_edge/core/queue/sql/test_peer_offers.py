"""Transfers that were begun: what the next process knows of them."""

from pathlib import Path

import pytest

from smtp_edge.core.queue.sql import peer_offers as offers_module
from smtp_edge.core.queue.sql.peer_offers import FILE, PeerOffers, parse

ONE, OTHER, PEER = ("Q1", 0), ("Q2", 1), "peer:" + "a" * 32


def begin(folder: Path) -> PeerOffers:
    made = PeerOffers(folder / FILE)
    made.restart()
    return made


def test_an_open_transfer_is_remembered_after_a_kill(tmp_path: Path) -> None:
    killed = begin(tmp_path)
    killed.note(ONE, "peer:b")
    killed.note(OTHER, "peer:b")
    killed.note(ONE, PEER)
    killed.withdraw(OTHER)
    assert PeerOffers(tmp_path / FILE).read() == {ONE: PEER}


def test_a_new_list_is_empty(tmp_path: Path) -> None:
    begin(tmp_path).note(ONE, PEER)
    begin(tmp_path)
    assert PeerOffers(tmp_path / FILE).read() == {}
    assert PeerOffers(tmp_path / "nowhere" / FILE).read() == {}


def test_a_long_file_is_rewritten_with_only_the_open_transfers(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(offers_module, "LENGTH_MAX", 1000)
    offers = begin(tmp_path)
    offers.note(ONE, PEER)
    for number in range(100):
        offers.note(("Q9", number), PEER)
        offers.forget([("Q9", number)])
    assert (tmp_path / FILE).stat().st_size < 1100
    assert PeerOffers(tmp_path / FILE).read()[ONE] == PEER


def test_torn_and_senseless_lines_are_passed_over() -> None:
    assert parse(["Q1 0 peer:x", "Q2 0", "", "Q3 x peer:y", "\0\0\0", "Q1 0 peer:z", "Q4 0 -"]) == {ONE: "peer:z"}


def test_a_disk_that_refuses_costs_the_note_only(tmp_path: Path) -> None:
    offers = PeerOffers(tmp_path / "nowhere" / FILE)
    offers.restart()
    offers.note(ONE, PEER)
    offers.withdraw(ONE)
    offers.close()
    offers.close()
