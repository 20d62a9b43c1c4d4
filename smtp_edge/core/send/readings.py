"""Adds to the result of a delivery attempt what each of its negative replies is about. This module does no I/O."""

from __future__ import annotations

import re
from collections.abc import Iterable
from dataclasses import replace

from router.decision import MX, PEER
from router.reading import ABOUT_THE_MESSAGE, Reading, Stage
from smtp_edge.core.send.attempt import AttemptResult, DeliveryJob, DeliveryTarget
from smtp_edge.core.send.connection.reply_stream import build_reply
from smtp_edge.reply import Reply

_LINE = re.compile(r"([45][0-9][0-9])(?:[ -]|$)(.*)")


def parse_refusal(text: str) -> Reply:
    """Parse a negative reply that a person has written down, on one line or several. Raises ValueError."""
    lines = [line.strip() for line in text.strip().splitlines()]
    first = _LINE.match(lines[0]) if lines else None
    if first is None:
        raise ValueError(f"a refusal begins with a code from 400 to 599, as in '550 5.7.1 text', not {text[:40]!r}")
    code = first[1]
    joined = re.split(rf"(?:^|\n){code}(?:[ -]|(?=\n)|$)| {code}[ -](?=[45]\.\d)", "\n".join(lines))[1:]
    return build_reply([(int(code), line.replace("\n", " ")) for line in joined])


def add_readings(result: AttemptResult, target: DeliveryTarget, job: DeliveryJob) -> AttemptResult:
    """Return `result` with `reading` and `readings` set, if a smart host or MX host gave a negative reply in it.

    The replies of other relays, of sinks and of this node itself are not read. A result that has its readings already
    is returned unchanged.
    """
    last, stage = result.reply, result.stage or (None if result.replies else Stage.CONNECT)
    if stage is None or result.reading or result.own_reply or target.sink or target.hop.kind is PEER:
        return result
    negative = [reply for reply in dict.fromkeys((last, *result.replies)) if reply is not None and reply.code >= 400]
    if not negative:
        return result
    addresses = (job.envelope.sender, *(recipient.address for recipient in job.envelope.recipients))
    echoed = {part for address in addresses for part in address.lower().rsplit("@", 1)}
    direct = target.hop.kind is MX
    found: dict[Reply | None, Reading] = {
        reply: job.reader.read(
            reply,
            stage if reply == last else Stage.RCPT,
            from_destination=direct or target.protocol == "lmtp",
            host="" if direct else target.hop.name,
            echoed=echoed,
        )
        for reply in negative
    }
    return replace(result, reading=find_widest(found.values()), readings=tuple(map(found.get, result.replies)))


def find_widest(readings: Iterable[Reading | None]) -> Reading | None:
    """Return the first reading that concerns more than the message, or else the first of all, or None."""
    return min(filter(None, readings), key=lambda reading: reading.about in ABOUT_THE_MESSAGE, default=None)
