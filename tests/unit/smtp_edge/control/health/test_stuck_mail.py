"""Which deferred mail `health` reports as stuck."""

from pathlib import Path

import pytest

from router.decision import OutcomeKind
from smtp_edge.control.health import stuck_mail
from smtp_edge.core.send.attempt import AttemptResult
from smtp_edge.core.send.connection.connector import Fallback
from smtp_edge.core.send.transaction.fallback import soften_refusals
from smtp_edge.core.send.transaction.result import TransactionProgress
from smtp_edge.reply import Reply
from tests.unit.smtp_edge.core.dispatch.fakes import Bench, Ordered, message
from tests.waiting import until


@pytest.mark.parametrize("fallback", Fallback)
async def test_mail_that_is_refused_on_a_weaker_connection_is_reported(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fallback: Fallback
) -> None:
    monkeypatch.setattr(stuck_mail, "CHECK_S", 0.01)
    reply = soften_refusals(fallback, TransactionProgress((), 0.0), Reply(530, "Must issue STARTTLS first", "5.7.0"))
    async with Bench(tmp_path, Ordered("host:h")) as bench:
        bench.client.answer = lambda _hop, _job: AttemptResult(OutcomeKind.MESSAGE_REFUSED, (reply,), reply)
        await bench.acceptor.accept(message())
        await until(lambda: "1 wait although they were refused with 5xx" in str(bench.problems.current()))
