"""Makes the findings about canaries from the records of the smart hosts. This module does no I/O."""

from collections.abc import Container, Iterator, Mapping, Sequence
from dataclasses import replace
from datetime import UTC, datetime

from smtp_edge.base.monitoring.amounts import count_of, duration
from smtp_edge.base.monitoring.causes import NOTE, WARNING, Cause, Variant
from smtp_edge.base.monitoring.findings import DoubtfulMail, Failure, Finding
from smtp_edge.config.sections.canary import CanarySettings
from smtp_edge.features.canary.record import (
    JUNK_MIN,
    MISSING_MIN,
    REMEMBERED_MS,
    Arrival,
    Blame,
    CanaryVerdict,
    HostRecord,
    Refusal,
)

CAUSES = "its account may be under review, its queue may be stuck, or it may suppress mail to the canaries' address"
UNPROVEN_ADVICE = "# Check its account and the canaries' sender. If it is a mail store, give it `canary = false`."
RESEND = "# This lists the mail that may have to be sent again, unless the canaries still arrive:"


def judge_canaries(
    records: Mapping[str, HostRecord],
    settings: CanarySettings,
    wall_ms: int,
    *,
    unaware: Sequence[str] = (),
    unheard: Sequence[str] = (),
    out_of_use: Container[str] = (),
) -> Iterator[Finding]:
    """Yield the findings about hosts.

    `unaware` are the nodes without canaries, and `unheard` are the unreachable nodes that may be receiving canaries.
    The hosts that are `out_of_use` get no canaries, because they are drained or down.
    """
    in_use = {name: record for name, record in records.items() if not record.is_set_aside}
    accepting = {name: record for name, record in in_use.items() if _find_lasting_refusal(record) is None}
    missing = {name: record.last for name, record in accepting.items() if record.missing >= MISSING_MIN}
    is_silent = bool(missing) and not any(record.works for record in accepting.values())
    if is_silent:
        yield _describe_silence(missing, settings)
    for name, record in records.items():
        if record.verdict is not None:
            yield from _describe_verdict(name, record.verdict, wall_ms, unaware)
        refusal = _find_lasting_refusal(record)
        if refusal is not None and name not in out_of_use:
            yield _describe_refusal(name, refusal, is_proven=record.last is not None)
        elif record.last is None:
            is_to_blame = record.missing >= MISSING_MIN and not is_silent
            yield _describe_unproven(name, record.open_refusal, is_to_blame=is_to_blame)
        elif not (record.is_set_aside or is_silent):  # these have their own findings
            yield from _judge_arrivals(name, record, record.last, unheard)
        if record.last is not None:
            yield from _judge_delay(name, record, record.last, settings)


def _find_lasting_refusal(record: HostRecord) -> Refusal | None:
    """Return the last refusal if a host has refused several canaries in a row, and other mail has not disproved it."""
    refusal = record.open_refusal
    if refusal is None or refusal.canary.number - refusal.first + 1 < MISSING_MIN:
        return None
    if record.last is None and record.missing < MISSING_MIN:  # a new host has time until its canaries are overdue
        return None
    is_disproved = refusal.blame is Blame.ALL_MAIL and record.used_after >= refusal.canary.number
    return None if is_disproved else refusal


def _describe_refusal(name: str, refusal: Refusal, *, is_proven: bool) -> Finding:
    """Return the finding about a host that does not accept canaries. It `is_proven` if it has ever delivered one."""
    if refusal.blame is Blame.ALL_MAIL:
        text = f"{name} refuses mail, as its canaries show: {refusal.words}"
        failures = (Failure(refusal.canary.sent_ms / 1000),)
        return Finding(Cause.EXIT_REFUSING, name, WARNING, text, variant=Variant.BY_CANARIES, failures=failures)
    advice = "" if is_proven else UNPROVEN_ADVICE
    if refusal.blame is Blame.NO_REPLY:
        text = f"{name} takes no canaries: {refusal.words}"
        return Finding(Cause.CANARY_MISSING, name, WARNING, text, advice, variant=Variant.UNSENT)
    text = f"{name} refuses canaries: {refusal.words}"
    return Finding(Cause.CANARY_MISSING, name, WARNING, text, advice, variant=Variant.REFUSED)


def _describe_unproven(name: str, refusal: Refusal | None, *, is_to_blame: bool) -> Finding:
    """Return the finding about a host that has never delivered a canary."""
    reason = "" if refusal is None else f": {refusal.words}"
    if not is_to_blame:
        text = f"{name} is not judged by canaries, because it has not delivered one yet{reason}"
        return Finding(Cause.CANARY_UNPROVEN, name, NOTE, text)
    text = f"{name} has never delivered a canary while another host does, so it may lose mail in a failover{reason}"
    return Finding(Cause.CANARY_MISSING, name, WARNING, text, UNPROVEN_ADVICE)


def _judge_delay(name: str, record: HostRecord, last: Arrival, settings: CanarySettings) -> Iterator[Finding]:
    """Yield a warning if the canaries of a host arrive, but late. Single ones are late by chance."""
    if record.is_set_aside or record.missing >= MISSING_MIN:
        return
    is_overdue = last.took_ms > 1000 * settings.timeout_s
    took = f"; its last canary took {duration(last.took_ms / 1000)}" if is_overdue else ""
    if record.is_late:
        text = f"{name} delivers late, so its mail prefers punctual hosts, if its routes allow any{took}"
        advice = "# See the provider's status page. Its mail returns when its canaries are punctual again."
        yield Finding(Cause.CANARY_LATE, name, WARNING, text, advice)
    elif is_overdue and record.newest - max(record.newest_punctual, record.untimed) > 1:
        text = f"{name} or the canaries' mailbox delivers late, and routing stays as it is{took}"
        yield Finding(Cause.CANARY_LATE, name, WARNING, text)


def _describe_silence(missing: Mapping[str, Arrival | None], settings: CanarySettings) -> Finding:
    """Return the finding that no host delivers canaries. `missing` has the last arrival of each such host."""
    text = f"no canary reaches {settings.to} through any smart host, so the way back may be at fault"
    doubtful = [_find_doubtful(name, last.canary.sent_ms) for name, last in missing.items() if last is not None]
    text += "; routing stays as it is"
    return _add_mail(Finding(Cause.CANARY_MISSING, "canary", WARNING, text, variant=Variant.WAY_BACK), *doubtful)


def _judge_arrivals(name: str, record: HostRecord, last: Arrival, unheard: Sequence[str]) -> Iterator[Finding]:
    """Yield the findings that the canaries of a host in use are missing, or go to the junk folder."""
    if record.missing >= MISSING_MIN and unheard:
        text = (
            f"no canary through {name} is known to have arrived since {_show_time(last.canary.sent_ms)}; it stays in "
            f"use, because unreachable nodes may be receiving them: {', '.join(unheard)}"
        )
        advice = "# Bring these nodes back, or remove those that are gone with `smtpmesh node forget`."
        yield Finding(Cause.CANARY_MISSING, name, WARNING, text, advice)
    elif record.missing >= MISSING_MIN:
        text = f"no canary through {name} has arrived since {_show_time(last.canary.sent_ms)}; it is still in use"
        yield _add_mail(Finding(Cause.CANARY_MISSING, name, WARNING, text), _find_doubtful(name, last.canary.sent_ms))
    if record.junk_count >= JUNK_MIN:
        yield Finding(Cause.CANARY_JUNK, name, WARNING, f"the last canaries through {name} went to the junk folder")
    elif last.is_junk:
        yield Finding(Cause.CANARY_JUNK, name, NOTE, f"the last canary through {name} went to the junk folder")


def build_command(name: str, since_ms: int, until_ms: int = 0) -> str:
    """Return the command that lists the mail which a host has accepted in a period."""
    return _format_command(_find_doubtful(name, since_ms, until_ms))


def _format_command(mail: DoubtfulMail) -> str:
    until = f" --until {mail.until}" if mail.until else ""
    return f"smtpmesh find --via {mail.exit} --status delivered --limit 1000000 --since {mail.since}{until}"


def _find_doubtful(name: str, since_ms: int, until_ms: int = 0) -> DoubtfulMail:
    return DoubtfulMail(name, _show_time(since_ms), _show_time(until_ms) if until_ms else "")


def _add_mail(finding: Finding, *doubtful: DoubtfulMail) -> Finding:
    """Return a finding with the mail that may have to be sent again, and with the commands that list that mail."""
    lines = [finding.advice, RESEND if doubtful else "", *map(_format_command, doubtful)]
    return replace(finding, advice="\n".join(filter(None, lines)), doubtful_mail=doubtful)


def _describe_verdict(name: str, verdict: CanaryVerdict, wall_ms: int, unaware: Sequence[str]) -> Iterator[Finding]:
    """Yield the findings that a host may have swallowed mail in a recent outage, and that it is set aside now."""
    since_ms, until_ms = verdict.past_ms
    is_recent = bool(until_ms) and wall_ms < until_ms + REMEMBERED_MS
    if is_recent:
        text = f"{name} may have swallowed mail between {_show_time(since_ms)} and {_show_time(until_ms)}"
        yield _add_mail(Finding(Cause.CANARY_OUTAGE, name, NOTE, text), _find_doubtful(name, since_ms, until_ms))
    if not verdict.ended_ms:
        count = sum(verdict.taken.values())
        again = " again" if is_recent else ""
        text = (
            f"{name} is set aside{again}, as it accepts mail but delivers no canaries; it has taken at least "
            f"{count_of(count, 'message')} since its last good canary of {_show_time(verdict.good.sent_ms)}"
        )
        if verdict.was_only_delay:
            text = f"{name} is set aside until new canaries arrive; the missing ones have all come late"
        if unaware:
            text += f"; nodes without [canary] use it until you drain it: {', '.join(unaware)}"
        finding = Finding(Cause.EXIT_SET_ASIDE, name, WARNING, text, f"# Ask the provider: {CAUSES}.")
        finding = replace(finding, returned_s=until_ms / 1000)
        if verdict.was_only_delay:
            yield replace(finding, variant=Variant.ONLY_LATE)
        else:
            yield _add_mail(finding, _find_doubtful(name, verdict.good.sent_ms))


def _show_time(wall_ms: int) -> str:
    return f"{datetime.fromtimestamp(wall_ms // 1000, UTC):%Y-%m-%dT%H:%M:%SZ}"
