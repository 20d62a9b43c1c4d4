"""Converts between `Wait` and the single line of text in which releases up to c872b52f keep it. This does no I/O.

Those releases have only the column `last_reply`, and read their notes from it:

    550 no [about unknown at dot, code 550; 5yz; stays at host:a; refused by host:a since 2026-01-01T00:00:00.250Z]

That column is still written, for searches. It is read only for a row that one of those releases has
written. Nodes also pass the part in brackets to each other (XREFUSAL). No other module reads this text.
"""

import re
from dataclasses import replace
from datetime import datetime, timedelta

from router.reading import About, Reading, Stage
from router.waiting import WaitReason
from smtp_edge.config.own_classes import REFUSED
from smtp_edge.core.queue.wait import (
    AFTER_RESTORE,
    ALSO,
    BY_OPERATOR,
    FROM_OLD_COPY,
    MAY_RETURN,
    NO_WAIT,
    WAITS_FOR_EXIT,
    Hold,
    Holder,
    RefusalNote,
    Wait,
)

CHARACTERS_MAX = 1000
SUMMARY_CHARACTERS_MAX = 600
"""A summary is cut to this length before a note is added, so that the note is not cut."""
GONE = {WaitReason.EXPORTED: "exported to ", WaitReason.TAKEN_OVER: "taken over by "}
"""How the text of a delivery begins that has ended because its message went to another queue."""
HAS_GONE = " OR ".join(f"substr(last_reply, 1, {len(start)}) = '{start}'" for start in GONE.values())
"""An SQL condition for such deliveries. The rows of ended deliveries are not upgraded."""
ADD_RESTORE_HOLD = f"last_reply = last_reply || '{ALSO}{AFTER_RESTORE}'"
"""An SQL assignment that gives a delivery the hold of a restore, in the table of any release."""

_OPENING = " [about "
_NOTE = re.compile(
    rf" \[about ({'|'.join(About)}) at ({'|'.join(Stage)}), ([^;]*); ([45])yz(?:; stays at (host:[^\s;\]]+))?"
    r"(?:; for its content ([0-9a-f]{8}))?"
    r"(?:; refused by ([^;]+) since (\d{4}-\d\d-\d\dT[\d:.]{12}Z))?(; in a run)?\]"
)
_PARTS = re.compile(
    rf"(?P<exit>{WAITS_FOR_EXIT}: )?(?:internal error (?P<own>\d{{1,9}}) of \d+: )?"
    rf"(?P<reply>.*?)(?P<back>{MAY_RETURN})?"
    r"(?: \(delivery failure (?P<sink>\d{1,9}) of \d+\))?(?: \(failure (?P<route>\d{1,9}) of \d+\))?",
    re.DOTALL,
)
_STATUS = re.compile(r"([245]\.\d{1,3}\.\d{1,3}) (.*)", re.DOTALL)
_REASONS = [
    ("hold: no path", WaitReason.NO_PATH),
    ("hold: the quota of its hosts is used up", WaitReason.OVER_QUOTA),
    ("hold: every way leads back", WaitReason.EVERY_PATH_BACK),
    ("hold: too many transfers", WaitReason.TOO_MANY_HOPS),
    ("hold: its MX hosts refuse this relay's address", WaitReason.ADDRESS_BLOCKED),
    ("hold: refused", WaitReason.EXITS_REFUSE),
    (r"451 4\.2\.0 the endpoint answered ", WaitReason.ENDPOINT_REFUSED),
    (r"451 .*, the host replied: 5", WaitReason.TLS_REFUSED),
    (r"4(?!21)\d\d ", WaitReason.DEFERRED),
]
"""How the texts begin that those releases write for each reason."""
_HOLDERS = [
    (r"the sender (.+) is stopped", Holder.STOP),
    (r"the sender (.+) was above its limit", Holder.LIMIT),
    (r".*, in \d+ attempts", Holder.FAILURES),
    (r"the node crashed or hung .*", Holder.CRASHES),
    (r"this report does not reach its sender: .*", Holder.UNTOLD),
]
_PLAIN_HOLDS = {str(hold): hold for hold in (BY_OPERATOR, AFTER_RESTORE, FROM_OLD_COPY)}


def write_text(wait: Wait) -> str:
    """Return the text for the column `last_reply`. `parse_text` reads it back, as far as a text can say."""
    text = wait.summary.replace(_OPENING, " (about ")  # a reply must not imitate a note
    if wait.refusal is None or (len(wait.holds) == 1 and wait.holds[0].is_of_sender):
        return text[:CHARACTERS_MAX]
    return f"{text[:SUMMARY_CHARACTERS_MAX]}{write_note(wait.refusal)}"[:CHARACTERS_MAX]


def parse_text(text: str, class_id: str, *, held: bool, before: Wait = NO_WAIT) -> Wait:
    """Return the record of a waiting delivery whose text release 0.1.0 has written.

    `before` is the record that this release had written earlier, if any. It supplies what the text has lost.
    """
    note = parse_note(text)
    words: list[str] = []
    holds: list[Hold] = []
    text = _NOTE.sub("", text)
    parts = text.split(ALSO) if held else [text]
    for part in parts:
        if held and (hold := _parse_hold(part)):
            holds.append(hold)
        else:
            words.append(part)
    reply = ALSO.join(words)
    wait = _parse_reply(reply, class_id) if reply else before
    if held and not holds:  # nobody can tell whether an operator or a sink held it
        holds.append(BY_OPERATOR)
    elif words and holds:  # `ADD_RESTORE_HOLD` has extended a text that did not show these holds
        holds[:0] = before.holds
    kept = replace(wait, holds=(), refusal=note or before.refusal, chosen_class=before.chosen_class)
    return replace(kept, status=wait.status or before.status, binding=before.binding).hold(holds)


def parse_ending(text: str, *, relayed: bool) -> Wait:
    """Return the record of a delivery that release 0.1.0 has ended."""
    usual = WaitReason.ANSWERED if text.startswith("2" if relayed else "5") else WaitReason.ENDED
    reason = next((reason for reason, start in GONE.items() if text.startswith(start)), usual)
    return Wait(reason, _NOTE.sub("", text) if _OPENING in text else text)


def _parse_hold(text: str) -> Hold | None:
    """Return the hold that a text describes, or None if the text is something else, such as a reply."""
    for pattern, holder in _HOLDERS:
        if match := re.fullmatch(pattern, text, re.DOTALL):
            return Hold(holder, match[1]) if match.groups() else Hold(holder, words=text)
    return _PLAIN_HOLDS.get(text)


def _parse_reply(text: str, class_id: str) -> Wait:
    """Return the record that `Wait.summary` has turned into `text`. The reason is guessed from the reply."""
    if class_id == REFUSED and (match := _STATUS.fullmatch(text)):
        return Wait(WaitReason.REFUSED_HERE, match[2], status=match[1])
    parts = _PARTS.fullmatch(text)
    assert parts is not None
    reply = parts["reply"]
    reason = next((reason for pattern, reason in _REASONS if re.match(pattern, reply)), WaitReason.ATTEMPT_FAILED)
    return Wait(
        reason,
        reply,
        own_failures=int(parts["own"] or 0),
        route_failures=int(parts["route"] or 0),
        sink_failures=int(parts["sink"] or 0),
        needs_exit=bool(parts["exit"]),
        may_return=bool(parts["back"]),
    )


def write_note(note: RefusalNote) -> str:
    """Return the text of a refusal note, with the blank before it."""
    reading = note.reading
    text = f"{_OPENING}{reading.about} at {reading.stage}, {reading.matched}; {'5' if reading.permanent else '4'}yz"
    if note.stay_at:
        text += f"; stays at {note.stay_at}"
    if note.content_mark:
        text += f"; for its content {note.content_mark}"
    if note.since is not None:
        since = note.since + timedelta(microseconds=999)  # rounded up: mail accepted before it proves nothing
        text += f"; refused by {' '.join(note.refused_by)} since {since.isoformat(timespec='milliseconds')[:23]}Z"
    return text + ("; in a run]" if note.in_run else "]")


def parse_note(text: str) -> RefusalNote | None:
    """Return the refusal note in a text, or None if there is no valid one."""
    match = _NOTE.search(text) if _OPENING in text else None
    if match is None:
        return None
    about, stage, matched, digit, stay_at, content_mark, hops, since, in_run = match.groups("")
    try:
        at = datetime.fromisoformat(since) if since else None
    except ValueError:
        return None
    reading = Reading(About(about), Stage(stage), digit == "5", matched)
    return RefusalNote(reading, stay_at, tuple(hops.split()), at, bool(in_run), content_mark)
