"""`queue requeue` rewrites and signs waiting mail again, and changes nothing else about it."""

import asyncio
from dataclasses import replace
from pathlib import Path

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from smtp_edge.base.storage.errors import StoreError
from smtp_edge.control.queue_commands import QueueOrderError, QueueOrderResult
from smtp_edge.control.queue_transitions import OrderAction
from smtp_edge.control.requeue import UNCONFIRMED
from smtp_edge.core.queue.entry import Claim
from smtp_edge.core.queue.search.selection import Selection
from smtp_edge.core.queue.wait import BY_OPERATOR
from smtp_edge.features.builtin_sinks.dkim.sink import DKIM
from smtp_edge.features.builtin_sinks.rewrite import Rewrite
from smtp_edge.sinks.api import Message, Reject, Sink
from smtp_edge.sinks.engine.chain import ConfiguredSink, SinkChain
from smtp_edge.sinks.engine.rules import parse_rule
from tests.unit.smtp_edge.control.queue_orders import Nowhere, order
from tests.unit.smtp_edge.core.dispatch.fakes import Bench, Ordered, message
from tests.unit.smtp_edge.features.builtin_sinks.dkim_keys import verifies, write
from tests.waiting import until

ROOT = "root@web1.example.net"
BODY = f"DKIM-Signature: v=1; d=example.net; s=old; h=to\r\nFrom: {ROOT}\r\nSubject: hi\r\n\r\nhello\r\n".encode()


class Refuses(Sink):
    async def data(self, message: Message) -> Reject:
        raise AssertionError("only `rewrite` and `dkim` are asked again")


def mend(bench: Bench, *more: Sink) -> None:
    sinks = [Refuses(), Rewrite(masquerade=["example.net"]), *more, bench.sink]
    bench.configuration.sinks = SinkChain([ConfiguredSink(f"sink{n}", sink) for n, sink in enumerate(sinks)])


async def requeue(bench: Bench, **selection: object) -> QueueOrderResult:
    return await order(bench, OrderAction.REQUEUE, Selection(queue_ids=("Q00000000001",), **selection))


async def list_waiting(bench: Bench) -> list[Claim]:
    return list((await bench.store.find(Selection(), 10, with_data=True)).found)


@pytest.mark.parametrize("stranger", [False, True])
async def test_held_mail_is_rewritten_and_signed_unless_it_is_a_strangers(tmp_path: Path, stranger: bool) -> None:
    key = Ed25519PrivateKey.generate()
    async with Bench(tmp_path, Nowhere()) as bench:
        await bench.acceptor.accept(replace(message(body=BODY, sender=ROOT), stranger=stranger))
        await order(bench, OrderAction.HOLD)
        (old,) = await list_waiting(bench)
        mend(bench, DKIM("example.net", "new", str(write(tmp_path, key))))
        assert (await requeue(bench)).changed == (old.key,)
        (new,) = await list_waiting(bench)
    assert (new.entry.received_at, new.entry.written_by) == (old.entry.received_at, old.entry.written_by)
    assert (new.delivery.state, new.delivery.wait.holds) == ("held", (BY_OPERATOR,))
    text = new.entry.data.inline
    if stranger:
        assert b"s=new" not in text
    else:
        assert (new.entry.envelope.sender, text.count(b"DKIM-Signature")) == ("root@example.net", 1)
        assert b"From: root@example.net" in text
        assert verifies(text, key)


async def test_only_the_selected_recipients_are_requeued(tmp_path: Path) -> None:
    async with Bench(tmp_path, Nowhere()) as bench:
        await bench.acceptor.accept(message("ann@example.org", "bob@example.org", sender=ROOT))
        await order(bench, OrderAction.HOLD)
        mend(bench)
        await requeue(bench, recipients=("bob@example.org",))
        found = [(it.entry.envelope.sender, it.delivery.recipients[0].address) for it in await list_waiting(bench)]
    assert found == [(ROOT, "ann@example.org"), ("root@example.net", "bob@example.org")]


async def test_mail_that_is_being_sent_is_skipped(tmp_path: Path) -> None:
    async with Bench(tmp_path, Ordered("host:a")) as bench:
        bench.client.gate = asyncio.Event()
        await bench.acceptor.accept(message(sender=ROOT))
        await until(lambda: bench.client.attempts)
        done = await requeue(bench)
        assert (done.changed, done.under_way, len(await list_waiting(bench))) == ((), 1, 1)


@pytest.mark.parametrize("rule", ["listener=submission", "listener!=inbound", "ehlo=*.example.net"])
async def test_mail_is_unchanged_if_its_session_decides_whether_a_sink_edits_it(tmp_path: Path, rule: str) -> None:
    key = str(write(tmp_path, Ed25519PrivateKey.generate()))

    def sign(domain: str) -> SinkChain:
        signer = ConfiguredSink("signer", DKIM(domain, "new", key), parse_rule(rule, events=["data"]))
        return SinkChain([signer, ConfiguredSink("router", bench.sink)])

    async with Bench(tmp_path, Nowhere()) as bench:
        await bench.acceptor.accept(message(body=BODY, sender=ROOT))
        await order(bench, OrderAction.HOLD)
        (old,) = await list_waiting(bench)
        bench.configuration.sinks = sign("example.net")
        with pytest.raises(QueueOrderError, match="unchanged: the rule of sink signer needs"):
            await requeue(bench)
        bench.configuration.sinks = sign("example.com")
        assert (await requeue(bench)).changed == (old.key,)


async def test_mail_is_unchanged_while_the_keeper_is_away(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def fail(_store: object) -> None:
        raise StoreError("the keeper is silent")

    async with Bench(tmp_path, Nowhere()) as bench:
        await bench.acceptor.accept(message(sender=ROOT))
        await order(bench, OrderAction.HOLD)
        (old,) = await list_waiting(bench)
        monkeypatch.setattr(type(bench.store), "has_copies", True)
        monkeypatch.setattr(type(bench.store), "confirm_changes", fail)
        with pytest.raises(QueueOrderError, match="is unchanged"):
            await requeue(bench)
        assert [(claim.key, claim.delivery.wait.holds) for claim in await list_waiting(bench)] == [
            (old.key, (BY_OPERATOR,))
        ]


async def test_mail_stays_held_while_an_heir_could_send_the_old_message(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def fail(_store: object) -> None:
        (claim,) = await list_waiting(bench)
        if UNCONFIRMED in claim.delivery.wait.holds:
            raise StoreError("the keeper has fallen silent")

    async with Bench(tmp_path, Nowhere()) as bench:
        await bench.acceptor.accept(message(sender=ROOT))
        await order(bench, OrderAction.HOLD)
        monkeypatch.setattr(type(bench.store), "has_copies", True)
        monkeypatch.setattr(type(bench.store), "confirm_changes", fail)
        with pytest.raises(QueueOrderError, match="1 requeued messages are held"):
            await requeue(bench)
        assert [claim.delivery.wait.holds for claim in await list_waiting(bench)] == [(BY_OPERATOR, UNCONFIRMED)]
