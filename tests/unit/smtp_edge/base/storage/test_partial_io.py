"""Files are read and written whole although the system does only a part of each read and write."""

import os
import random
from collections.abc import Iterator
from pathlib import Path

import pytest

from gossip.durable_file import read_at, write_all
from smtp_edge.base.storage.spool import MailDataLost, read_blocking, read_stored
from smtp_edge.core.queue.folder.layout import DirectoryLock
from smtp_edge.core.queue.sql.peer_offers import PeerOffers
from smtp_edge.envelope import MailData
from smtp_edge.simulation.machine.partial_io import work_in_part

CONTENT = random.Random(1).randbytes(300_001)


@pytest.fixture(autouse=True)
def in_part(tmp_path: Path) -> Iterator[None]:
    with work_in_part(tmp_path):
        yield


@pytest.fixture
def data(tmp_path: Path) -> MailData:
    (tmp_path / "mail").write_bytes(CONTENT)
    return MailData(len(CONTENT), path=tmp_path / "mail")


def test_the_system_does_half_of_the_work_and_the_helpers_all(tmp_path: Path) -> None:
    with (tmp_path / "file").open("w+b", buffering=0) as file:
        assert os.write(file.fileno(), b"abcd") == 2
        write_all(file.fileno(), b"cdefgh")
        assert os.pread(file.fileno(), 4, 1) == b"bc"
        assert (read_at(file.fileno(), 4, 1), read_at(file.fileno(), 100, 1)) == (b"bcde", b"bcdefgh")


@pytest.mark.parametrize("is_cached", [True, False])
async def test_stored_mail_is_sent_whole(data: MailData, is_cached: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    if not is_cached:
        monkeypatch.delattr(os, "RWF_NOWAIT", raising=False)
    assert b"".join([chunk async for chunk in read_stored(data, 65_536)]) == CONTENT


def test_stored_mail_is_converted_whole_unless_its_file_is_short(data: MailData) -> None:
    assert b"".join(read_blocking(data, 7)) == CONTENT[7:]
    os.truncate(data.path, len(CONTENT) - 1)
    with pytest.raises(MailDataLost):
        list(read_blocking(data))


def test_the_next_process_learns_its_predecessor_and_the_open_transfers(tmp_path: Path) -> None:
    lock = DirectoryLock(tmp_path)
    lock.acquire("the first")
    lock.release()
    assert lock.acquire("the second") == "the first"
    lock.release()
    offers = PeerOffers(tmp_path / "offers")
    offers.restart()
    for name in ("one", "two"):
        offers.note((name, 0), "peer:b")
    offers.close()
    assert offers.read() == {("one", 0): "peer:b", ("two", 0): "peer:b"}
