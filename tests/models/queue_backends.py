"""The three kinds of queue, each with its way of passing the mail of a dead node to another."""

import asyncio
import itertools
import uuid
from pathlib import Path

import pytest
from msgspec.structs import replace

from smtp_edge.base.storage.errors import StoreError
from smtp_edge.config.settings import QueueSettings
from smtp_edge.core.queue.sql.export import export_mail, import_mail
from smtp_edge.core.queue.sql.store import DatabaseStore
from smtp_edge.core.queue.sql.writing.adoption import count_adoptions
from smtp_edge.core.queue.sqlite.store import SQLiteStore
from smtp_edge.envelope import MailData
from smtp_edge.features.copies.store import CopiedStore
from tests.support.servers.postgresql import PostgreSQL
from tests.unit.smtp_edge.core.queue.builders import AT, build_note
from tests.unit.smtp_edge.features.copies.stand_in_keeper import Keeper

SETTINGS = QueueSettings(cut_through=False, inline_bytes_max=4096, history_s=600)


class InSQLite:
    """A succession of nodes, of which the latest has the mail."""

    store: DatabaseStore

    def __init__(self, folder: Path) -> None:
        self._homes = (folder / f"mx{number}" for number in itertools.count())
        self.home = next(self._homes)
        self.at = AT

    def build(self, **common: object) -> DatabaseStore:
        return SQLiteStore(self.home / "queue", SETTINGS, **common)

    async def open(self) -> None:
        self.store = self.build(incarnation=uuid.uuid4().hex, clock=lambda: self.at)
        await self.store.open()

    async def close(self) -> None:
        await self.store.close()

    async def restart(self, *, elsewhere: bool = False) -> None:
        await self.store.close()
        if elsewhere:
            self.home = next(self._homes)
        await self.open()

    async def export(self, *, elsewhere: bool) -> None:
        """Export all mail and import it: first from a file that is cut off, and then twice from the whole file."""
        path = self.home / uuid.uuid4().hex
        count = await export_mail(self.store, path, self.at)
        if elsewhere:
            await self.restart(elsewhere=True)
        cut = path.with_suffix(".cut")
        cut.write_bytes(b"".join(path.read_bytes().splitlines(keepends=True)[:-1]))
        with pytest.raises(StoreError):
            await import_mail(self.store, cut, self.at)
        assert await self.store.list() == []
        assert await import_mail(self.store, path, self.at) == (count, 0)
        assert await import_mail(self.store, path, self.at) == (0, count)

    async def take_over(self) -> None:
        await self.export(elsewhere=True)


class WithCopies(InSQLite):
    def __init__(self, folder: Path) -> None:
        super().__init__(folder)
        self._keepers: dict[Path, Keeper] = {}

    def build(self, **common: object) -> DatabaseStore:
        if self.home not in self._keepers:
            self._keepers[self.home] = Keeper(self.home)
        store = CopiedStore(self.home / "queue", SETTINGS, **common)
        store.feed = self._keepers[self.home]
        return store

    async def close(self) -> None:
        await super().close()
        for keeper in self._keepers.values():
            keeper.kept.close()

    async def take_over(self) -> None:
        """Adopt the copies twice, as after a crash in between. The owner then gives up all of its mail."""
        owner = self.store
        copies = await self._keepers[self.home].read()
        given_up = {it.queue_id: count_adoptions(it.message) + 1 for it in copies}
        await owner.give_up(given_up, build_note("moved"))
        assert await owner.list() == []
        await self.restart(elsewhere=True)
        messages = [
            (it.message, MailData(len(it.content), it.content, header=it.content[: it.header_bytes])) for it in copies
        ]
        assert await self.store.adopt(messages, build_note("adopted")) == len(copies)
        assert await self.store.adopt(messages, build_note("adopted")) == 0
        assert not await self.store.give_up(given_up, build_note("moved"))


class InPostgreSQL(InSQLite):
    def __init__(self, server: PostgreSQL, folder: Path) -> None:
        super().__init__(folder)
        database = f"mail{uuid.uuid4().hex}"
        server.query(f"CREATE DATABASE {database}")
        self._settings = replace(SETTINGS, store=server.url(database), store_password_file=server.password_file)

    def build(self, **common: object) -> DatabaseStore:
        from smtp_edge.features.postgres.store import PostgresStore

        return PostgresStore(self.home / "queue", self._settings, name=self.home.name, **common)

    async def take_over(self) -> None:
        dead = self.home.name
        count = self.store.entries_count
        await self.restart(elsewhere=True)
        async with asyncio.timeout(60):
            while self.store.entries_count < count:
                self.store.suspect(dead)
                await asyncio.sleep(0.02)
