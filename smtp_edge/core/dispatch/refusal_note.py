"""Writes and reads the note in which a deferred delivery remembers its last refusal. This module does no I/O.

The note follows the reply in the delivery's `last_reply`. So it survives a restart, a takeover and an export, and
earlier releases show it as part of the reply:

    550 no [about unknown at dot, code 550; 5yz; stays at host:a; refused by host:a since 2026-01-01T00:00:00.250Z]
"""

from __future__ import annotations

import re
import zlib
from dataclasses import dataclass, replace
from datetime import datetime, timedelta

from router.reading import About, Reading, Stage
from router.refusals import Refusal
from smtp_edge.core.queue.entry import Claim

OPENING = " [about "
IN_A_RUN = "; in a run"
FOR_CONTENT = "; for its content "
REPLY_CHARACTERS_MAX = 600
"""A reply is cut to this length before a note is added, because the store keeps only 1000 characters."""
MATCHED_CHARACTERS_MAX = 80
HOPS_MAX = 4
"""Most exits that a note names. The earliest are dropped."""
RECEIVED_CHARACTERS_MAX = 900
"""The longest note that is taken from another relay."""
_NOTE = re.compile(
    rf" \[about ({'|'.join(About)}) at ({'|'.join(Stage)}), ([^;]*); ([45])yz(?:; stays at (host:[^\s;\]]+))?"
    rf"(?:{FOR_CONTENT}([0-9a-f]{{8}}))?"
    rf"(?:; refused by ([^;]+) since (\d{{4}}-\d\d-\d\dT[\d:.]{{12}}Z))?({IN_A_RUN})?\]"
)


@dataclass(frozen=True, slots=True)
class RefusalNote:
    """What a waiting delivery remembers of the refusals that it got."""

    reading: Reading
    """The reading of the last refusal, without the period and the wait."""
    stay_at: str = ""
    """The id of the only exit at which the delivery may be retried, or an empty string."""
    refused_by: tuple[str, ...] = ()
    """The ids of the smart hosts that have refused the delivery with 5yz, or because of the account."""
    since: datetime | None = None
    """The time of the first such refusal, if there was one."""
    in_run: bool = False
    """True if the host was refusing other mail too, and accepted none."""
    content_mark: str = ""
    """The fingerprint (`mark_reply`) of the reply in which `stay_at` has refused the content, or an empty string.

    It outlasts later refusals for other reasons, since a used-up quota does not make a virus harmless.
    """

    @property
    def about(self) -> About:
        """What decides where the delivery may go: its content if that was refused, and otherwise the last reading."""
        return About.CONTENT if self.content_mark else self.reading.about

    def __str__(self) -> str:
        reading = self.reading
        text = f"{OPENING}{reading.about} at {reading.stage}, {reading.matched[:MATCHED_CHARACTERS_MAX]}"
        text += f"; {'5' if reading.permanent else '4'}yz" + (f"; stays at {self.stay_at}" if self.stay_at else "")
        if self.content_mark:
            text += FOR_CONTENT + self.content_mark
        if self.since is not None:
            since = self.since + timedelta(microseconds=999)  # rounded up: mail accepted before it proves nothing
            hops = " ".join(self.refused_by[-HOPS_MAX:])
            text += f"; refused by {hops} since {since.isoformat(timespec='milliseconds')[:23]}Z"
        return text + (IN_A_RUN if self.in_run else "") + "]"


def read_note(last_reply: str) -> RefusalNote | None:
    """Return the note in a delivery's last reply, or None if there is no valid one."""
    found = _NOTE.search(last_reply) if OPENING in last_reply else None
    if found is None:
        return None
    about, stage, matched, digit, stay_at, content_mark, hops, since, in_run = found.groups("")
    try:
        at = datetime.fromisoformat(since) if since else None
    except ValueError:
        return None
    reading = Reading(About(about), Stage(stage), digit == "5", matched)
    return RefusalNote(reading, stay_at, tuple(hops.split()), at, bool(in_run), content_mark)


def mark_reply(reply: str) -> str:
    """Return a short fingerprint of a reply's wording. Words with digits, such as ids and times, are left out."""
    words = [word for word in reply.split() if not any(map(str.isdigit, word))]
    return f"{zlib.crc32(' '.join(words).encode(errors='replace')):08x}"


def add_note(reply: str, note: RefusalNote | None) -> str:
    """Return the text to store for a reply or reason with `note`. Text in `reply` that imitates a note is defused."""
    reply = reply.replace(OPENING, " (about ")
    return reply if note is None else f"{reply[:REPLY_CHARACTERS_MAX]}{note}"


def remove_note(last_reply: str) -> str:
    """Return a delivery's last reply without its note."""
    return _NOTE.sub("", last_reply) if OPENING in last_reply else last_reply


def pass_on_note(last_reply: str, *, early: bool) -> str:
    """Return the note that another relay gets with a delivery, or an empty string if it may use any exit.

    `early` is True if the delivery is handed over before its retry is due. Otherwise the router has released it from
    its exit, and only a refusal of its content is passed on.
    """
    note = read_note(last_reply)
    return str(note) if note is not None and note.stay_at and (early or note.content_mark) else ""


def receive_note(text: str, at: datetime) -> str:
    """Return the last reply for a delivery that arrives with a note at time `at`. An invalid note is ignored.

    The first refusal is dated to the arrival, because the clocks of relays may differ.
    """
    note = read_note(text) if len(text) <= RECEIVED_CHARACTERS_MAX and text.isprintable() else None
    if note is None:
        return ""
    return add_note(f"refused at another relay ({note.reading})", replace(note, since=note.since and at))


def describe_reply(last_reply: str) -> str:
    """Return a delivery's last reply for operators, followed by what it is about if that is known."""
    note, reply = read_note(last_reply), remove_note(last_reply)
    return f"{reply} ({note.reading})" if note is not None and reply[:3].isdecimal() else reply


def build_refusal(claim: Claim, hop_id: str, reading: Reading, reply: str, now: float, at: datetime) -> Refusal:
    """Describe the refusal of a delivery for the router, with what the delivery remembers of that exit.

    `now` and `at` are the present time on the monotonic clock and on the wall clock.
    """
    note, first_at, in_run = read_note(claim.delivery.last_reply), now, False
    if note is not None and note.since is not None and hop_id in note.refused_by:
        first_at, in_run = now - max(0.0, (at - note.since).total_seconds()), note.in_run
    return Refusal(claim.delivery.queue_id, claim.entry.envelope.sender, reading, reply, first_at, in_run)
