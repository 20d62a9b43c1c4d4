"""Parses and represents one sending limit, such as `14/second`, `10000 recipients/day` or `50000/calendar month`."""

import re
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import NamedTuple

UNITS_S = {"second": 1, "minute": 60, "hour": 3600, "day": 86_400, "week": 7 * 86_400, "month": 31 * 86_400}
"""The length of each unit of time. A rolling month has 31 days, so that no real month is longer."""
CALENDAR_UNITS = ("hour", "day", "month")
PACED_MAX_S = 60
"""A limit with a period of up to this length is kept by spacing messages evenly. A longer one is a quota."""
SLOTS = 60
"""A rolling period is counted in this many equal parts, so a message stays counted for up to 1/60 too long."""
COUNT_MAX = 10**9
PERIOD_MAX_S = 366 * 86_400
TEXT_MAX = 80
"""The most characters in which a limit may be written."""
EXAMPLES = '"14/second", "500/15 minutes", "10000 recipients/day" or "50000/calendar month"'
_LIMIT = re.compile(
    r"(?P<count>[0-9]+(?:[,_][0-9]{3})*) ?(?:(?P<what>message|recipient)s?)?(?: ?/ ?| per )"
    rf"(?:(?P<calendar>calendar )|(?P<times>[0-9]+) ?)?(?P<unit>{'|'.join(UNITS_S)})s?"
)


@dataclass(frozen=True, slots=True)
class Limit:
    """The most messages, or recipients, that may be sent in a period."""

    count: int
    period_s: int
    recipients: bool = False
    """Whether recipients are counted instead of messages."""
    calendar: bool = False
    """Whether the count begins again with each hour, day or month (UTC), instead of applying to any such span."""

    def __str__(self) -> str:
        return f"{self.count} recipients/{self.period}" if self.recipients else f"{self.count}/{self.period}"

    @property
    def period(self) -> str:
        """The period in words, such as `day`, `15 minutes` or `calendar month`."""
        unit = next(name for name, length_s in reversed(UNITS_S.items()) if self.period_s % length_s == 0)
        times = self.period_s // UNITS_S[unit]
        if times > 1:
            return f"{times} {unit}s"
        return f"calendar {unit}" if self.calendar else unit

    @property
    def measure(self) -> str:
        """What is counted over which period, such as `recipients/day`. Changing the count does not change this text."""
        return f"{'recipients' if self.recipients else 'messages'}/{self.period}"

    @property
    def is_quota(self) -> bool:
        """Whether the period is so long that the limit may be used up at once, instead of evenly."""
        return self.period_s > PACED_MAX_S

    def cost(self, recipients: int) -> int:
        """Return how much of the limit a transaction with this many recipients uses."""
        return recipients if self.recipients else 1

    def slot(self, wall: float) -> int:
        """Return the number of the time slot in which a message is counted if it is sent at the Unix time `wall`."""
        if not self.calendar:
            return int(wall * SLOTS // self.period_s)
        if self.period_s < UNITS_S["month"]:
            return int(wall // self.period_s)
        date = datetime.fromtimestamp(wall, UTC)
        return 12 * date.year + date.month

    def counted_slots(self, wall: float) -> range:
        """Return the time slots whose messages count at the Unix time `wall`.

        Some future slots are included, because another node's clock may be ahead or this one's may have been set back.
        """
        slot = self.slot(wall)
        return range(slot, slot + 2) if self.calendar else range(slot - SLOTS, slot + SLOTS)

    def compute_expiry(self, slot: int) -> datetime:
        """Return the time at which the messages of a time slot stop counting."""
        if not self.calendar:
            return datetime.fromtimestamp((slot + SLOTS + 1) * self.period_s / SLOTS, UTC)
        if self.period_s < UNITS_S["month"]:
            return datetime.fromtimestamp((slot + 1) * self.period_s, UTC)
        year, month = divmod(slot, 12)
        return datetime(year, month + 1, 1, tzinfo=UTC)


class Demand(NamedTuple):
    """What a delivery asks of the limits of a next hop."""

    recipients: int = 1
    urgent: bool = False
    """Whether the delivery has high priority, so that it may use the reserve of a quota."""
    is_rest: bool = False
    """Whether the delivery is what remains of a divided message, and has had to wait for a quota."""


def parse_limit(given: object) -> Limit:
    """Parse a limit as it is written in the configuration. Raises ValueError with a text for the operator."""
    match = None
    if isinstance(given, str) and len(given) <= TEXT_MAX:
        match = _LIMIT.fullmatch(" ".join(given.lower().split()))
    shown = repr(given)[:TEXT_MAX]
    if match is None:
        raise ValueError(f"{shown} is not a limit; write it like {EXAMPLES}")
    count = int(re.sub("[,_]", "", match["count"]))
    period_s = int(match["times"] or 1) * UNITS_S[match["unit"]]
    if not 1 <= count <= COUNT_MAX:
        raise ValueError(f"{shown} must allow from 1 to {COUNT_MAX}; to stop using a host, drain it")
    if not 1 <= period_s <= PERIOD_MAX_S:
        raise ValueError(f"{shown} must have a period from one second to 366 days")
    if match["calendar"] and match["unit"] not in CALENDAR_UNITS:
        raise ValueError(f"{shown}: a calendar period must be an hour, a day or a month")
    return Limit(count, period_s, match["what"] == "recipient", bool(match["calendar"]))
