"""Describes the sinks that report faults, or that keep failing before the 250, when their mail is in no queue."""

from collections.abc import Iterable, Iterator, Sequence

from smtp_edge.base.monitoring.causes import CRITICAL, NOTE, WARNING, Cause
from smtp_edge.base.monitoring.findings import Finding
from smtp_edge.base.monitoring.problems import tidy_line
from smtp_edge.base.runtime.outside_server import REMEMBERED_S
from smtp_edge.sinks.engine.chain import ACCEPT, BREAK_AFTER, QUARANTINE, TEMPFAIL, ConfiguredSink

FAILURES_MIN = 3
"""Fewer failures in a row may be the fault of one message."""
UNAVOIDABLE = ("connect", "helo", "mail", "rcpt", "data")
"""The events that each message has to pass."""
HUNG_S = 20.0
"""A sink that hangs counts as an obstacle for this long after its last failure. Only mail can test it again."""
REFUSED_EDIT_S = 2 * 3600.0
"""How long a refused edit of a signed body is shown. Clients usually retry their message within this time."""
SKIPPED_SIGNER_S = 24 * 3600.0
"""How long it is shown that a sink's `Accept` has left a message unsigned."""
EFFECTS = {
    TEMPFAIL: (CRITICAL, "clients get a temporary refusal"),
    ACCEPT: (WARNING, "mail is accepted without it"),
    QUARANTINE: (WARNING, "mail is held"),
}


def find_failing_sinks(configured_sinks: Iterable[ConfiguredSink], now: float) -> Iterator[Finding]:
    """Yield a finding for each sink that keeps failing. One that lacks a server has that server as its subject."""
    for configured in configured_sinks:
        level, effect = EFFECTS[configured.on_failure]
        name = configured.name
        if now - configured.refused_edit.at < REFUSED_EDIT_S:  # it recurs at each retry, however much other mail passes
            text = f"sink {name} may not replace a body, so {effect}; {configured.refused_edit.reason}"
            yield Finding(Cause.PROTECTED_BODY, name, WARNING, text)
        if now - configured.skipped_signer.at < SKIPPED_SIGNER_S:
            text = (
                f"sink {name} answers Accept, so {configured.skipped_signer.signer} does not sign; None lets mail go on"
            )
            yield Finding(Cause.SIGNER_SKIPPED, name, NOTE, text)
        if faults := dict.fromkeys(configured.sink.list_faults()):
            text = tidy_line(f"sink {name} {'; '.join(faults)}")
            yield Finding(Cause.SINK_FAILED, name, WARNING, text)
        for run in configured.failure_runs.values():
            if run.count < FAILURES_MIN or now - run.at > REMEMBERED_S:
                continue
            if not run.is_outage:
                yield Finding(Cause.SINK_FAILED, name, level, f"sink {name} keeps failing (see the log), so {effect}")
            elif run.server is not None and run.server.fault:  # otherwise a client may have chosen a failing request
                yield Finding(Cause.SINK_FAILED, run.server.name, level, f"sink {name} gets no answer, so {effect}")


def describe_blockade(configured_sinks: Sequence[ConfiguredSink], listeners: Sequence[str], now: float) -> str:
    """Return why sinks let no mail of any listener pass, or an empty string if some can pass.

    A load balancer then sends no more mail, so this keeps the probes of the servers going that will end the blockade.
    """
    reasons: dict[str, str] = {}
    for configured in configured_sinks:
        if reason := _find_obstacle(configured, now):
            reasons |= dict.fromkeys(filter(configured.rule.covers_listener, listeners), reason)
    return "; ".join(dict.fromkeys(reasons.values())) if reasons.keys() == set(listeners) else ""


def _find_obstacle(configured: ConfiguredSink, now: float) -> str:
    """Return why all mail that a sink is asked about gets a temporary refusal, or an empty string."""
    sink = configured.sink
    runs = [run for event, run in configured.failure_runs.items() if event in UNAVOIDABLE]
    if configured.on_failure != TEMPFAIL or not runs or sink.own_addresses:
        return ""
    servers = sink.outside_servers
    are_all_out = bool(servers) and all(server.is_out for server in servers)
    if sink.always_needs_server and are_all_out:
        for server in servers:
            server.keep_probing()
        return f"sink {configured.name} gets no answer from its server"
    is_skipped = configured.breaker.failures >= BREAK_AFTER
    failed_at = max(run.at for run in runs)
    return f"sink {configured.name} hangs" if is_skipped and now - failed_at < HUNG_S else ""
