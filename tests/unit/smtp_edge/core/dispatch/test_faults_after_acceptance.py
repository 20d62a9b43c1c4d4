"""Whatever fails in this node after a host has accepted a message, no recipient gets it again."""

import pytest

from router.decision import Hop
from smtp_edge.base.replies.reader import ReplyReader
from smtp_edge.core.dispatch.schedule import attempts
from smtp_edge.core.dispatch.settle import faults, outcome
from smtp_edge.core.hooks import Hooks
from smtp_edge.core.send.attempt import DeliveryTarget
from smtp_edge.core.send.connection.pool import ConnectionPool
from smtp_edge.core.send.transaction import driver
from tests.support.parts.clients import build_client
from tests.unit.smtp_edge.core.dispatch.fakes import Bench, Ordered, message
from tests.unit.smtp_edge.core.send.servers import Script, smtp_server
from tests.waiting import until

ANN = "ann@example.org"
BOB = "bob@example.org"
STEPS = {
    "building the result": (driver, "build_result"),
    "returning the connection": (ConnectionPool, "give_back"),
    "reading a refusal": (ReplyReader, "read"),
    "logging": (attempts, "describe_attempt"),
    "planning the outcome": (outcome, "plan_settlement"),
    "adding events": (Hooks, "complete"),
}


def fail(*_arguments: object, **_options: object) -> None:
    raise ZeroDivisionError


@pytest.mark.parametrize("is_pooled", [False, True], ids=["new connection", "pooled connection"])
@pytest.mark.parametrize("step", STEPS)
async def test_an_accepted_recipient_is_not_sent_to_again(tmp_path, monkeypatch, steady_monotonic, step, is_pooled):
    monkeypatch.setattr(faults, "FIRST_PAUSE_S", 600)
    client = build_client()
    async with smtp_server(Script(rcpt=lambda line: "450 4.2.0 later" if BOB in line else "250 ok")) as server:
        bench = Bench(tmp_path, Ordered("host:h"), client=client, retry_first_s=600)
        bench.targets["host:h"] = DeliveryTarget(Hop.parse("host:h"), "127.0.0.1", server.port)
        async with bench:
            if is_pooled:
                await bench.acceptor.accept(message("first@example.org"))
                await until(lambda: bench.counters.relayed)
            monkeypatch.setattr(*STEPS[step], fail)
            await bench.acceptor.accept(message(ANN, BOB))
            await until(lambda: bench.counters.deferred)
            waiting = [claim.delivery for claim in await bench.store.list(limit=9) if not claim.delivery.state.final]
        await client.close()
    assert [item.address for delivery in waiting for item in delivery.recipients] == [BOB]
    assert server.seen.accepted.count((ANN,)) == 1
