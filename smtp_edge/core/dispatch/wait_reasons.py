"""Writes and reads notes about earlier attempts in the last-reply text of a deferred delivery.

That text is stored in the queue, so the notes survive a restart.
"""

from __future__ import annotations

import re

from smtp_edge.core.dispatch.refusal_note import add_note, read_note

WAITS_FOR_EXIT = "waits for an exit that can take it"
"""The prefix of a deferred delivery's last reply if every exit tried so far lacks an SMTP extension it needs."""
MAY_RETURN = "; it may go to relays that have had it before"
"""Follows the reason of a delivery that has waited so long for held exits that other relays may be asked again."""
RETURN_FIRST_S = 300.0
"""The age from which such a delivery may return to a relay. It doubles with each transfer that the message has made.

So mail is never stuck at the wrong relay, and yet gains only about ten Received fields in five days.
"""
SINK_FAILURE = "delivery failure"
"""The words in a delivery's last reply that come before the count of consecutive failures of a `deliver` sink."""
_SINK_FAILURES = re.compile(rf" \({SINK_FAILURE} (\d{{1,9}}) of \d+\)")


def add_sink_failures(reason: str, count: int, count_max: int) -> str:
    """Append the number of failures in a row to the reason why a `deliver` sink has failed."""
    return f"{reason} ({SINK_FAILURE} {count} of {count_max})"


def read_sink_failures(last_reply: str) -> int:
    """Return the count of consecutive `deliver` sink failures that is noted in a delivery's last reply, or 0."""
    found = _SINK_FAILURES.search(last_reply)
    return int(found[1]) if found else 0


def allow_return(reason: str, age_s: float, transfers: int) -> str:
    """Add `MAY_RETURN` to the reason why a delivery waits for held exits, if it is old enough for its transfers."""
    return reason + MAY_RETURN if transfers and age_s / RETURN_FIRST_S >= 2**transfers else reason


def carry_over(last_reply: str, reason: str) -> str:
    """Return `reason` with the notes from `last_reply` that must be kept when a delivery is deferred without an
    attempt.
    """
    if last_reply.startswith(WAITS_FOR_EXIT):
        reason = f"{WAITS_FOR_EXIT}: {reason}"
    failures = _SINK_FAILURES.search(last_reply)
    return add_note(reason + failures[0] if failures else reason, read_note(last_reply))
