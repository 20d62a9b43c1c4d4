"""Queue files for tests of migration and repair: one of the first release, a full one, and ways to damage them."""

from pathlib import Path

from smtp_edge.core.queue.entry import DeliveryState
from smtp_edge.core.queue.sql.schema.rows import PAGE_BYTES
from smtp_edge.core.queue.sqlite.store import SQLiteStore
from smtp_edge.envelope import MailData
from tests.sqlite_files import connect_sqlite
from tests.unit.smtp_edge.core.queue.builders import HEADER, build_deferral, build_end, build_new, build_note, hold
from tests.unit.smtp_edge.core.queue.sqlite.stores import build_store, spooled

OLD = Path(__file__).with_name("first_release.sql")
"""A dump in the tables of the first release: a queued, a deferred, a held, a claimed and a finished message."""
COUNT = 60


def make_old(folder: Path) -> Path:
    folder.mkdir()
    with connect_sqlite(folder / "queue.db") as connection:
        connection.executescript(OLD.read_text("utf-8"))
    connection.close()
    return folder


async def fill(queue: Path) -> dict[str, str]:
    """Store queued, deferred, held, claimed and finished mail, and return the state of each queue id."""
    store, states = build_store(queue), {}
    await store.open()
    for number in range(COUNT):
        body = HEADER + f"message {number}".encode() + b"x" * 2000 + b"\r\n"
        data = await spooled(queue) if number == 7 else MailData(len(body), body, header=HEADER)
        addresses = ("ann@one.example", "bob@two.example")
        new = build_new("one", "two", addresses=addresses, data=data)
        name = new.entry.queue_id
        claims = (await store.put(new, claim=number % 5 in (1, 3, 4))).claims
        states[name] = "queued"
        if number % 5 == 1:
            await store.settle([build_deferral(claim, 10, notes=(build_note("attempt"),)) for claim in claims])
            states[name] = "deferred"
        elif number % 5 == 2:
            await hold(store, name)
            states[name] = "held"
        elif number % 5 == 3:
            await store.settle([build_end(claim, notes=(build_note("relayed"),)) for claim in claims])
            states[name] = "relayed"
    await store.close()
    return states


async def read(queue: Path) -> dict[str, str]:
    store: SQLiteStore = build_store(queue)
    await store.open()
    found = {}
    for claim in await store.list(states=list(DeliveryState), limit=10_000):
        found[claim.delivery.queue_id] = claim.delivery.state.value
    await store.close()
    return found


def roots(queue: Path) -> dict[str, int]:
    with connect_sqlite(queue / "queue.db") as connection:
        found = dict(connection.execute("SELECT name, rootpage FROM sqlite_master WHERE rootpage > 0"))
    connection.close()
    return found


def leaves(queue: Path, name: str) -> list[int]:
    """Return the pages below the root of a table that has two levels."""
    page = read_page(queue, roots(queue)[name])
    assert page[0] in (2, 5), "an interior page"
    count = int.from_bytes(page[3:5], "big")
    cells = [int.from_bytes(page[12 + 2 * number : 14 + 2 * number], "big") for number in range(count)]
    return [int.from_bytes(page[cell : cell + 4], "big") for cell in cells]


def read_page(queue: Path, number: int) -> bytes:
    with (queue / "queue.db").open("rb") as file:
        file.seek((number - 1) * PAGE_BYTES)
        return file.read(PAGE_BYTES)


def wreck(queue: Path, *pages: int) -> None:
    with (queue / "queue.db").open("r+b") as file:
        for number in pages:
            file.seek((number - 1) * PAGE_BYTES)
            file.write(b"\xa5" * PAGE_BYTES)
