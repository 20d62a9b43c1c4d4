"""Mail data on its way in: what is refused and why, what goes to a file, what is kept in memory."""

from collections.abc import Callable
from pathlib import Path

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from smtp_edge.base.smtp.line_ends import TextChunks
from smtp_edge.base.storage.errors import StoreError, StoreFull
from smtp_edge.base.storage.spool import Spool, SpoolWriter
from smtp_edge.core.receive.data.parser import BinaryChunks
from smtp_edge.core.receive.data.receive_memory import ReceiveMemory
from smtp_edge.core.receive.data.writer import PARTS_MAX, MailDataOptions, MailDataWriter
from smtp_edge.envelope import MailData
from smtp_edge.reply import Reply

HEADER = b"Subject: x\r\n\r\n"


class Room:
    """Makes intakes of one spool and one memory."""

    def __init__(self, folder: Path) -> None:
        self.spool, self.memory = Spool(folder), ReceiveMemory(1_000_000)
        self.begin: Callable[[], SpoolWriter] = self.spool.begin

    def writer(self, **options: object) -> MailDataWriter:
        bounds = MailDataOptions(**{"size_bytes_max": 100_000, "inline_bytes_max": 1000, **options})  # type: ignore[arg-type]
        return MailDataWriter(bounds, lambda: self.begin(), self.memory)

    def files(self) -> list[Path]:
        return [path for path in self.spool.path.rglob("*") if path.is_file()]


@pytest.fixture
def room(tmp_path: Path) -> Room:
    return Room(tmp_path / "queue")


async def take(writer: MailDataWriter, *chunks: bytes) -> MailData | Reply:
    for chunk in chunks:
        writer.feed(chunk)
    return writer.finish() or await writer.finish_file()


async def test_small_mail_stays_in_memory_and_counts_there_until_it_is_the_queues(room: Room) -> None:
    writer = room.writer()
    data = await take(writer, HEADER, b"body\r\n")
    assert data == MailData(len(HEADER) + 6, inline=HEADER + b"body\r\n", header=HEADER)
    assert room.memory.kept_bytes == len(HEADER) + 6
    writer.close()
    assert room.memory.kept_bytes == 0


async def test_large_mail_goes_to_a_file_and_counts_no_more(room: Room) -> None:
    data = await take(room.writer(), HEADER, b"x" * 990 + b"\r\n", b"y\r\n")
    assert isinstance(data, MailData)
    assert data.path is not None
    assert data.path.read_bytes() == HEADER + b"x" * 990 + b"\r\ny\r\n"
    assert room.memory.kept_bytes == 0


async def test_large_mail_that_may_pass_stays_in_memory_and_counts_there_as_long_as_somebody_has_it(room: Room) -> None:
    writer = room.writer(kept_bytes_max=50_000)
    data = await take(writer, HEADER, *[b"x" * 998 + b"\r\n"] * 40)
    writer.close()
    assert isinstance(data, MailData)
    assert (data.path, data.size_bytes) == (None, len(HEADER) + 40_000)
    assert (room.memory.kept_bytes, room.memory.large_bytes) == (data.size_bytes, data.size_bytes)
    del data
    assert (room.memory.kept_bytes, room.memory.large_bytes) == (0, 0)
    assert room.files() == []


@pytest.mark.parametrize(("count", "taken_bytes"), [(51, 0), (40, 240_000)])
async def test_past_that_bound_or_past_its_share_of_the_memory_it_goes_to_a_file(
    room: Room, count: int, taken_bytes: int
) -> None:
    assert room.memory.take_large(taken_bytes)
    body = [b"x" * 998 + b"\r\n"] * count
    data = await take(room.writer(kept_bytes_max=50_000), HEADER, *body)
    assert isinstance(data, MailData)
    assert data.path is not None
    assert data.path.read_bytes() == HEADER + b"".join(body)
    assert (room.memory.kept_bytes, room.memory.large_bytes) == (taken_bytes, taken_bytes)


async def test_large_mail_counts_until_the_reply_even_if_a_sink_has_replaced_it(room: Room) -> None:
    writer = room.writer(kept_bytes_max=50_000)
    await take(writer, b"x" * 40_000)
    assert room.memory.large_bytes == 40_000
    writer.close()
    assert (room.memory.kept_bytes, room.memory.large_bytes) == (0, 0)


ATOMS = [b"\r\n", b"\r\n", b"\r", b"\n", b".", b"x", b"x" * 499, b"x" * 998, b"\0", b"\xff"]
CHUNKS = st.lists(st.lists(st.sampled_from(ATOMS), max_size=3).map(b"".join), max_size=5)


@pytest.mark.slow
@given(CHUNKS, st.sampled_from([lambda: None, lambda: TextChunks(repair=True), BinaryChunks]))
@example([b"x" * 998, b"\r", b"\n"], lambda: None)
@example([b"x" * 998, b"x"], lambda: None)
@example([b"x\n", b".x"], lambda: None)
@example([b"x\r", b"\n", b".x"], BinaryChunks)
@example([b"x\nx"], BinaryChunks)
@example([b"\0"], lambda: None)
def test_the_facts_about_the_data_are_true_however_it_is_cut(chunks: list[bytes], conversion) -> None:
    options = MailDataOptions(100_000, 100_000, "normalise")
    writer = MailDataWriter(options, None, ReceiveMemory(1_000_000), conversion())
    for chunk in (HEADER, *chunks, b"\r\n"):
        writer.feed(chunk)
    data = writer.finish()
    lines = data.inline.split(b"\r\n")
    assert data.has_no_dots == (not any(line.startswith(b".") for line in lines))
    assert data.is_plain == all(len(line) <= 998 and set(line) <= set(b"Subject: x.") for line in lines)


@pytest.mark.slow
@given(st.lists(st.lists(st.sampled_from([b"\r\n", b"x", b"x" * 6]), max_size=9).map(b"".join), max_size=5))
def test_a_long_line_is_refused_however_it_is_cut(chunks: list[bytes]) -> None:
    writer = MailDataWriter(MailDataOptions(100_000, 100_000, line_bytes_max=14), None, ReceiveMemory(1_000_000))
    for chunk in (HEADER, *chunks, b"\r\n"):
        writer.feed(chunk)
    assert isinstance(writer.finish(), Reply) == (b"x" * 13 in b"".join(chunks))


async def test_large_mail_that_is_given_up_counts_no_more(room: Room) -> None:
    writer = room.writer(kept_bytes_max=50_000)
    writer.feed(b"x" * 40_000)
    await writer.abort()
    assert (room.memory.kept_bytes, room.memory.large_bytes) == (0, 0)


async def test_small_mail_goes_to_a_file_when_memory_is_short(room: Room) -> None:
    assert room.memory.take(899_990)
    data = await take(room.writer(), HEADER, b"body\r\n")
    assert isinstance(data, MailData)
    assert data.path is not None
    assert room.memory.kept_bytes == 899_990


async def test_many_tiny_segments_do_not_pile_up(room: Room) -> None:
    writer = room.writer()
    for _ in range(900):
        writer.feed(b"x")
    assert len(writer._parts) <= PARTS_MAX
    assert writer.finish() == MailData(900, inline=b"x" * 900, header=b"x" * 900)


@pytest.mark.parametrize(
    ("options", "chunks", "reply"),
    [
        ({"size_bytes_max": 20}, [HEADER, b"0123456\r\n"], "552 5.3.4"),
        ({"bare_newlines": "refuse"}, [HEADER, b"a\nb\r\n"], "550 5.6.0"),
        ({"line_bytes_max": 20}, [HEADER, b"x" * 19 + b"\r\n"], "554 5.6.0"),
        ({"line_bytes_max": 20}, [HEADER, b"x" * 10, b"x" * 10, b"\r\n"], "554 5.6.0"),
        ({"header_bytes_max": 50}, [b"X: y\r\n" * 10, b"\r\n"], "552 5.3.4"),
        ({"header_fields_max": 3}, [b"X: y\r\n" * 4, b"\r\n"], "552 5.3.4"),
        ({"hops_max": 3}, [b"Received: x\r\n" * 3, b"\r\n"], "554 5.4.6"),
    ],
)
async def test_each_bound_has_its_reply_and_leaves_nothing(
    room: Room, options: dict[str, object], chunks: list[bytes], reply: str
) -> None:
    refused = await take(room.writer(**options), *chunks)
    assert str(refused)[:9] == reply
    assert room.memory.kept_bytes == 0
    assert room.files() == []


@pytest.mark.parametrize(
    ("options", "chunks"),
    [
        ({"size_bytes_max": 14 + 9}, [HEADER, b"0123456\r\n"]),
        ({"line_bytes_max": 20}, [HEADER, b"x" * 18 + b"\r\n", b"x" * 18, b"\r\n"]),
        ({"line_bytes_max": 0}, [HEADER, b"x" * 50_000 + b"\r\n"]),
        ({"header_bytes_max": 62}, [b"X: y\r\n" * 10, b"\r\n"]),
        ({"header_fields_max": 3}, [b"X: y\r\n folded: not a field\r\n" * 3, b"\r\n"]),
        ({"hops_max": 3}, [b"Received: x\r\n" * 2, b"\r\nReceived: x\r\n" * 9]),
        ({"bare_newlines": "normalise"}, [HEADER, b"a\nb\rc\r\n"]),
    ],
)
@pytest.mark.rfc("1870 6.3")
async def test_at_the_bound_it_is_taken(room: Room, options: dict[str, object], chunks: list[bytes]) -> None:
    assert isinstance(await take(room.writer(**options), *chunks), MailData)


@pytest.mark.parametrize("inline_bytes_max", [10, 10_000])
async def test_doubled_dots_do_not_count_against_the_size(room: Room, inline_bytes_max: int) -> None:
    body = HEADER + b"..\r\n" * 100
    options = {"size_bytes_max": len(body) - 100, "inline_bytes_max": inline_bytes_max}
    for size in (1, 3, 50, 1000):
        chunks = [body[at : at + size] for at in range(0, len(body), size)]
        assert isinstance(await take(room.writer(**options), *chunks), MailData)
        assert str(await take(room.writer(**options), *chunks, b"xx\r\n")).startswith("552")


@pytest.mark.parametrize(("error", "code"), [(StoreFull("full"), 452), (StoreError("broken"), 451)])
async def test_a_disk_that_refuses_is_452_or_451_at_the_end(room: Room, error: StoreError, code: int) -> None:
    def refuse() -> SpoolWriter:
        raise error

    begin, room.begin = room.begin, refuse
    writer = room.writer()
    refused = await take(writer, HEADER, b"x" * 5000 + b"\r\n", b"y" * 5000 + b"\r\n")
    assert isinstance(refused, Reply)
    assert refused.code == code
    assert room.memory.kept_bytes == 0
    room.begin = begin
    assert isinstance(await take(room.writer(), HEADER, b"x" * 5000 + b"\r\n"), MailData)


async def test_a_failing_disk_is_451_and_the_next_message_is_taken(room: Room, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(*_: object) -> None:
        raise OSError(5, "Input/output error")

    with monkeypatch.context() as broken:
        broken.setattr(Path, "rename", fail)
        refused = await take(room.writer(), HEADER, b"x" * 5000 + b"\r\n")
    assert str(refused).startswith("451 4.3.0")
    assert room.files() == []
    assert isinstance(await take(room.writer(), HEADER, b"x" * 5000 + b"\r\n"), MailData)


async def test_discarded_mail_data_leaves_no_file(room: Room) -> None:
    writer = room.writer()
    writer.feed(b"x" * 5000)
    assert len(room.files()) == 1
    await writer.abort()
    assert room.files() == []


async def test_binary_data_is_refused_for_nothing_but_its_size(room: Room) -> None:
    options = MailDataOptions(100_000, 1000)
    writer = MailDataWriter(options, room.spool.begin, room.memory, BinaryChunks())
    assert isinstance(await take(writer, HEADER, b"\x00\n\r.\n.\r\n.\r\n\xff"), MailData)
