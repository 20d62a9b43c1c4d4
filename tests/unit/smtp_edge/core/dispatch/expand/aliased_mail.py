"""A dispatcher with an alias for root, before a smart host that refuses one address."""

from dataclasses import replace
from pathlib import Path

from router.decision import OutcomeKind
from smtp_edge.core.send.attempt import AttemptResult, DeliveryJob
from smtp_edge.features.builtin_sinks.aliases.sink import Aliases
from smtp_edge.reply import Reply
from smtp_edge.sinks.api import Sink
from smtp_edge.sinks.engine.chain import ConfiguredSink, SinkChain
from tests.unit.smtp_edge.core.dispatch.fakes import Bench, Ordered, accepted

ROOT, OPS, GONE, NOREPLY = "root@relay.test", "ops@example.org", "gone@example.org", "noreply@example.org"
NO = Reply(550, "no such user", "5.1.1")


def refuse_gone(hop: str, job: DeliveryJob) -> AttemptResult:
    if job.envelope.recipients[0].address == GONE:
        return AttemptResult(OutcomeKind.MESSAGE_REFUSED, (NO,), NO)
    return accepted(hop, job)


def bench_of(directory: Path, *sinks: Sink | ConfiguredSink, hop: str = "host:a", **reporter: str) -> Bench:
    bench = Bench(directory, route := Ordered(*filter(None, [hop])))
    configured_sinks = [
        sink if isinstance(sink, ConfiguredSink) else ConfiguredSink(type(sink).__name__, sink)
        for sink in (*sinks, route)
    ]
    bench.configuration.sinks = SinkChain(configured_sinks)
    bench.reporting = replace(bench.reporting, reporter=replace(bench.reporting.reporter, **reporter))
    bench.reload()
    bench.client.answer = refuse_gone
    return bench


def alias(target: str = OPS) -> Aliases:
    return Aliases(tables=[f"inline:{{{ROOT}={target}}}"])
