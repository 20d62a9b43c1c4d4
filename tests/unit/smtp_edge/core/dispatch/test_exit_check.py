"""The last check keeps mail from a forbidden hop, although a chooser has forgotten the rule."""

from dataclasses import replace
from pathlib import Path

import pytest

from router.binding import Binding, BoundExit
from router.policy import RoutePolicy
from router.waiting import WaitReason
from smtp_edge.base.monitoring.causes import Cause
from smtp_edge.control.health import stuck_mail
from smtp_edge.core.dispatch.schedule.choice import Send
from smtp_edge.core.dispatch.schedule.choosers import Choosers
from smtp_edge.core.dispatch.schedule.scheduler import Scheduler
from smtp_edge.core.queue.restriction import Restriction
from smtp_edge.sinks.api import Sink
from tests.unit.smtp_edge.core.dispatch.fakes import Bench
from tests.unit.smtp_edge.core.queue.builders import build_new
from tests.waiting import until


@pytest.mark.parametrize(
    ("restriction", "hop_id", "words"),
    [
        (Restriction(RoutePolicy(require_tags=("eu",))), "host:h", "require_tags eu: it lacks eu"),
        (Restriction(RoutePolicy(transit=False)), f"peer:{'b' * 32}", "transit no"),
        (Restriction(binding=Binding((BoundExit("host:inside"),))), "host:h", "not among the hosts"),
    ],
)
async def test_mail_waits_and_health_says_why(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, restriction: Restriction, hop_id: str, words: str
) -> None:
    monkeypatch.setattr(stuck_mail, "CHECK_S", 0.01)
    monkeypatch.setattr(Choosers, "choose", lambda *_: Send(hop_id))
    monkeypatch.setattr(Scheduler, "_find_forbidden", lambda *_: None)
    async with Bench(tmp_path, Sink()) as bench:
        new = build_new("default", received_at=bench.context.clock())
        new = replace(new, deliveries=(new.deliveries[0].restrict(restriction, "other"),))
        bench.dispatcher.submit((await bench.store.put(new, claim=True)).claims)
        await until(lambda: any(item.cause == Cause.ROUTE_POLICY for item in bench.problems.current()))
        (claim,) = await bench.store.list()
        assert claim.delivery.wait.reason is WaitReason.POLICY
        assert any(words in item.text for item in bench.problems.current())
        assert bench.client.attempts == []
