"""A start with a restored queue: real queues, and a neighbour that gives back what was written last."""

import shutil
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path

import pytest

from gossip.transport.recall import Recalled
from smtp_edge.base.storage.errors import StoreError, StoreFull
from smtp_edge.config.own_classes import EXPANSION
from smtp_edge.control.recovery.memo_writer import MemoWriter
from smtp_edge.control.recovery.restored_queue import begin_run, order_hold
from smtp_edge.core.queue.entry import Claim, DeliveryState, HistoryNote, RestoredMail, plan_state
from smtp_edge.core.queue.search.selection import Selection
from smtp_edge.core.queue.sql.export import export_mail, import_mail
from smtp_edge.core.queue.sql.runs import QueueRuns
from smtp_edge.core.queue.sqlite.store import SQLiteStore
from smtp_edge.core.queue.wait import AFTER_RESTORE, BY_OPERATOR, NO_WAIT, Hold, Holder
from tests.unit.smtp_edge.core.queue.builders import AT, IDS, build_deferral, build_end, build_new
from tests.unit.smtp_edge.core.queue.sqlite.stores import build_store


class Relay:
    """A data folder, and the last memo that a neighbour has of it."""

    def __init__(self, folder: Path) -> None:
        self.folder, self.memo, self.starts = folder, b"", 0
        folder.mkdir()

    async def recall(self) -> list[Recalled]:
        return [Recalled("mx2", self.memo)]

    @asynccontextmanager
    async def run(self) -> AsyncIterator[SQLiteStore]:
        """Start, and leave a memo before the end."""
        store = build_store(self.folder / "queue")
        await store.open()
        try:
            await begin_run(self.folder, store, self.recall, run=IDS.run if not self.starts else self.starts)
            self.starts += 1
            yield store
            await MemoWriter(store.runs, lambda: store.commits_count, self.keep).write()
        finally:
            await store.close()

    def keep(self, memo: bytes) -> None:
        self.memo = memo

    def back_up(self) -> None:
        shutil.copytree(self.folder, self.folder.with_suffix(".backup"))

    def restore(self) -> None:
        shutil.rmtree(self.folder)
        shutil.copytree(self.folder.with_suffix(".backup"), self.folder)


@pytest.fixture
def relay(tmp_path: Path) -> Relay:
    return Relay(tmp_path / "data")


async def states(store: SQLiteStore) -> dict[str, DeliveryState]:
    """By class."""
    page = await store.find(Selection(states=tuple(DeliveryState)), 100)
    return {claim.delivery.class_id: claim.delivery.state for claim in page.found}


def by_class(claims: list[Claim]) -> dict[str, Claim]:
    return {claim.delivery.class_id: claim for claim in claims}


async def test_mail_that_ended_since_the_backup_is_not_sent_again(relay: Relay, monkeypatch) -> None:
    monkeypatch.setattr("smtp_edge.control.recovery.restored_queue.PAGE", 1)
    async with relay.run() as store:
        for name in ("sent", "waits", "refused"):
            await store.put(build_new(name), claim=False)
        await store.put(build_new("both", addresses=("ann@example.org", "bob@example.org")), claim=False)
    relay.back_up()
    async with relay.run() as store:
        claims = by_class(await store.claim(10, AT))
        (left,) = claims["both"].delivery.recipients[1:]
        await store.settle(
            [
                build_end(claims["sent"]),
                build_end(claims["refused"], DeliveryState.FAILED),
                build_deferral(claims["waits"], 5),
                build_deferral(claims["both"], 5, recipients=(left,)),
            ]
        )
    relay.restore()
    async with relay.run() as store:
        assert await states(store) == {
            "sent": DeliveryState.RELAYED,
            "refused": DeliveryState.RELAYED,
            "waits": DeliveryState.QUEUED,
            "both": DeliveryState.DEFERRED,
        }
        (both,) = (await store.find(Selection(class_ids=("both",)), 1)).found
        assert both.delivery.recipients == (left,)
        assert await store.find_restored() == RestoredMail(ended=2, waiting=2, just_now=True)
        (sent,) = (await store.find(Selection(states=(DeliveryState.RELAYED,), class_ids=("sent",)), 1)).found
        history = await store.history(sent.entry.queue_id)
        assert history is not None
        assert history.notes[-1].detail == "it had ended before this backup was restored, says mx2"


async def test_what_an_operator_has_held_since_the_backup_is_held_again(relay: Relay) -> None:
    holds = {"held": BY_OPERATOR, "restored": AFTER_RESTORE, "stopped": Hold(Holder.STOP, "user:ann")}
    async with relay.run() as store:
        for name in (*holds, "waits"):
            await store.put(build_new(name, addresses=("ann@example.org", "bob@example.org")), claim=False)
    relay.back_up()
    async with relay.run() as store:
        claims = by_class(await store.claim(10, AT))
        for name, hold in holds.items():
            held = plan_state(claims[name], DeliveryState.HELD, HistoryNote(AT, "held"), NO_WAIT.hold([hold]))
            await store.settle([replace(held, recipients=claims[name].delivery.recipients[name == "held" :])])
    relay.restore()
    async with relay.run() as store:
        found = by_class(list((await store.find(Selection(), 10)).found))
        assert {name: claim.delivery.wait.holds for name, claim in found.items()} == {
            "held": (BY_OPERATOR,),
            "restored": (BY_OPERATOR,),
            "stopped": (),  # the stop itself holds it again
            "waits": (),
        }
        assert [claim.delivery.class_id for claim in await store.claim(10, AT)] == ["stopped", "waits"]


async def test_a_start_goes_on_if_there_is_no_space_to_record_it(relay: Relay, monkeypatch: pytest.MonkeyPatch) -> None:
    async def fail(*_: object) -> None:
        raise StoreFull("no space")

    monkeypatch.setattr(QueueRuns, "begin", fail)
    async with relay.run() as store:
        assert await states(store) == {}


async def test_an_ordinary_start_changes_nothing(relay: Relay) -> None:
    async with relay.run() as store:
        await store.put(build_new("a"), claim=False)
    async with relay.run() as store:
        (claim,) = await store.claim(1, AT)
        await store.put(build_new("b"), claim=False)
        await store.settle([build_deferral(claim, 5)])
    async with relay.run() as store:
        assert await states(store) == {"a": DeliveryState.DEFERRED, "b": DeliveryState.QUEUED}
        assert await store.find_restored() is None


async def test_a_copy_of_a_running_queue_is_recognised_too(relay: Relay) -> None:
    async with relay.run() as store:
        await store.put(build_new("a"), claim=False)
        writer = MemoWriter(store.runs, lambda: store.commits_count, relay.keep)
        await writer.write()
        relay.back_up()
        (claim,) = await store.claim(1, AT)
        await store.settle([build_end(claim)])
    relay.restore()
    async with relay.run() as store:
        assert await states(store) == {"a": DeliveryState.RELAYED}


async def test_a_queue_is_held_if_an_older_backup_of_it_has_run_in_the_meantime(relay: Relay, tmp_path: Path) -> None:
    async with relay.run() as store:
        await store.put(build_new("a"), claim=False)
        await MemoWriter(store.runs, lambda: store.commits_count, relay.keep).write()
        relay.back_up()
        await store.put(build_new("b"), claim=False)
    newer = shutil.copytree(relay.folder, tmp_path / "newer")
    relay.restore()
    async with relay.run() as store:
        await store.settle([build_end(claim) for claim in await store.claim(1, AT)])
    shutil.rmtree(relay.folder)
    shutil.copytree(newer, relay.folder)
    async with relay.run() as store:
        assert await states(store) == {"a": DeliveryState.HELD, "b": DeliveryState.HELD}


async def test_without_anybody_to_ask_an_order_holds_all_and_is_remembered_until_it_is_released(relay: Relay) -> None:
    async with relay.run() as store:
        await store.put(build_new("a"), claim=False)
    relay.memo = b""
    order_hold(relay.folder)
    async with relay.run() as store:
        assert await states(store) == {"a": DeliveryState.HELD}
        assert await store.find_restored() == RestoredMail(held=1, just_now=True)
    async with relay.run() as store:
        assert await states(store) == {"a": DeliveryState.HELD}
        assert await store.find_restored() == RestoredMail(held=1)


async def test_with_the_order_mail_that_still_waited_is_held(relay: Relay) -> None:
    async with relay.run() as store:
        await store.put(build_new("a"), claim=False)
        await store.put(build_new("b"), claim=False)
    relay.back_up()
    async with relay.run() as store:
        await store.settle([build_end(by_class(await store.claim(2, AT))["a"])])
    relay.restore()
    order_hold(relay.folder)
    async with relay.run() as store:
        assert await states(store) == {"a": DeliveryState.RELAYED, "b": DeliveryState.HELD}


async def test_recipients_that_were_replaced_since_may_still_wait(relay: Relay) -> None:
    """The message to the members of a list has another id, and is not in the backup."""
    async with relay.run() as store:
        await store.put(build_new(EXPANSION), claim=False)
    relay.back_up()
    async with relay.run() as store:
        (claim,) = await store.claim(1, AT)
        await store.settle([build_end(claim, reports=(build_new("member"),))])
    relay.restore()
    async with relay.run() as store:
        assert await states(store) == {EXPANSION: DeliveryState.HELD}


async def test_an_import_neither_ends_mail_nor_hides_a_restore(relay: Relay, tmp_path: Path) -> None:
    """The mail `a` left the queue after the backup, and comes back from a file. The mail `b` was delivered."""
    async with relay.run() as store:
        await store.put(build_new("b"), claim=False)
    relay.back_up()
    async with relay.run() as store:
        await store.settle([build_end(claim) for claim in await store.claim(1, AT)])
        await store.put(build_new("a"), claim=False)
        assert await export_mail(store, tmp_path / "mail", AT) == 1
    relay.restore()
    store = build_store(relay.folder / "queue")
    await store.open()
    await import_mail(store, tmp_path / "mail", AT)
    await store.close()
    async with relay.run() as store:
        assert await states(store) == {"a": DeliveryState.HELD, "b": DeliveryState.HELD}


async def test_a_start_that_fails_half_way_is_repeated(relay: Relay, monkeypatch: pytest.MonkeyPatch) -> None:
    async with relay.run() as store:
        await store.put(build_new("a"), claim=False)
    relay.back_up()
    async with relay.run() as store:
        await store.settle([build_end((await store.claim(1, AT))[0])])
    relay.restore()

    async def fail(self: SQLiteStore, decided: object) -> list[bool]:
        raise StoreError("the disk is full")

    with monkeypatch.context() as patch:
        patch.setattr(SQLiteStore, "change", fail)
        with pytest.raises(StoreError):
            async with relay.run():
                pass
    async with relay.run() as store:
        assert await states(store) == {"a": DeliveryState.RELAYED}
