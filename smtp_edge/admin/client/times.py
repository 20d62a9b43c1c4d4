"""Reads dates and times as people type them, such as `yesterday 14:00`, `Dec 24`, `2h` or `2026-12-24T10:00Z`.

A text names a period and not an instant: `yesterday` is a whole day, and `14:00` a whole minute. Whatever is left out
is completed so that the period does not begin in the future.
"""

import contextlib
import re
from dataclasses import dataclass
from datetime import UTC, date, datetime, time, timedelta, timezone, tzinfo
from email.utils import parsedate_to_datetime

EXAMPLES = "2h, 3 days ago, 14:30, yesterday, monday 9am, Dec 24, 24.12.2026 or 2026-12-24 14:30"
CHARACTERS_MAX = 80
"""The longest text that is parsed. This bounds the time that the regular expressions take."""
YEARS = range(1971, 9000)
"""The years that are accepted. Dates near the limits of `datetime` overflow when they are converted between zones."""
DAY = timedelta(days=1)
HOUR = timedelta(hours=1)
MINUTE = timedelta(minutes=1)
SECOND = timedelta(seconds=1)
UNITS = {
    "weeks": 7 * DAY,
    "days": DAY,
    "hours": HOUR,
    "hrs": HOUR,
    "minutes": MINUTE,
    "mins": MINUTE,
    "seconds": SECOND,
    "secs": SECOND,
}
"""The units of an age. Any beginning of a name is accepted, and means the first unit that begins so."""
WEEKDAYS = ("monday", "tuesday", "wednesday", "thursday", "friday", "saturday", "sunday")
DATE_FORMATS = ("%Y-%m-%d", "%Y/%m/%d", "%d.%m.%Y", "%d.%m.%y", "%d %b %Y", "%d %B %Y", "%b %d %Y", "%B %d %Y")
YEARLESS_FORMATS = ("%d.%m.", "%d.%m", "%d %b", "%d %B", "%b %d", "%B %d")
_AMOUNT = r"(\d{1,9}(?:\.\d+)?) ?([a-z]+) ?"
_AGE = re.compile(rf"(?:last |-)?((?:{_AMOUNT})+?)(?: ago)?", re.ASCII)
_CLOCK = re.compile(
    r"(?:^|(?<=\d)t| at | )(?P<hour>\d\d?)(?=:| ?[ap]m)(?::(?P<minute>\d\d)(?::(?P<second>\d\d)(?:\.\d+)?)?)?"
    r" ?(?P<half>[ap]m)? ?(?P<zone>z|utc|gmt|[+-]\d\d:?\d\d)?$",
    re.ASCII,
)


@dataclass(frozen=True, slots=True)
class Period:
    """The time from `start` up to, but not including, `end`. Both are equal for an age such as `2h`."""

    start: datetime
    end: datetime


def parse_period(text: str, now: datetime) -> Period:
    """Return the period that a text names. Raises ValueError, with examples of what is understood.

    A text without a time zone is read in the zone of `now`, or in this machine's zone if `now` is naive.
    """
    words = " ".join(text.lower().replace(",", " ").split())
    if len(words) <= CHARACTERS_MAX:
        for parse in (_parse_age, _parse_date_and_time, _parse_mail_date):
            with contextlib.suppress(ValueError, OverflowError):
                period = parse(words, now)
                if period.start.year in YEARS:
                    return period
    raise ValueError(f"{text[:CHARACTERS_MAX]!r} is not a date or time that is understood; write it like {EXAMPLES}")


def _parse_age(words: str, now: datetime) -> Period:
    """Read an age such as `2h` or `3 days ago`. Raises ValueError."""
    match = _AGE.fullmatch("0s" if words == "now" else words)
    if match is None:
        raise ValueError(words)
    age = timedelta()
    for amount, unit in re.findall(_AMOUNT, match[1]):
        lengths = [length for name, length in UNITS.items() if name.startswith(unit)]
        if not lengths:
            raise ValueError(words)
        age += float(amount) * lengths[0]
    at = now.astimezone(UTC) - age
    return Period(at, at)


def _parse_date_and_time(words: str, now: datetime) -> Period:
    """Read a day, a time of day, or both. The period is as long as the smallest unit given. Raises ValueError."""
    clock = _CLOCK.search(words)
    if clock is None:
        start = datetime.combine(_parse_day(words, now.date()), time())
        return Period(_place(start, now.tzinfo), _place(start + DAY, now.tzinfo))
    hour = int(clock["hour"])
    day_words = words[: clock.start()]
    if clock["half"]:
        if not 1 <= hour <= 12:
            raise ValueError(words)
        hour = hour % 12 + (12 if clock["half"] == "pm" else 0)
    zone = _parse_zone(clock["zone"]) if clock["zone"] else now.tzinfo
    day = _parse_day(day_words or "today", now.astimezone(zone).date())
    start = datetime.combine(day, time(hour, int(clock["minute"] or 0), int(clock["second"] or 0)))
    if not day_words and _place(start, zone) > now.astimezone():
        start -= DAY
    if clock["second"]:
        length = SECOND
    elif clock["minute"]:
        length = MINUTE
    else:
        length = HOUR
    return Period(_place(start, zone), _place(start, zone) + length)


def _parse_mail_date(words: str, _now: datetime) -> Period:
    """Read the value of a Date header (RFC 5322 section 3.3)."""
    at = parsedate_to_datetime(words)
    if at.tzinfo is None:
        raise ValueError(words)
    return Period(at, at + SECOND)


def _parse_zone(text: str) -> tzinfo:
    offset = datetime.strptime(text, "%z").utcoffset() if text[0] in "+-" else None
    return timezone(offset or timedelta())


def _parse_day(words: str, today: date) -> date:
    """Read a date, or the name of a day. A weekday or a date without a year is the latest one up to `today`.

    Raises ValueError.
    """
    if words in ("today", "yesterday"):
        return today if words == "today" else today - DAY
    name = words.removeprefix("last ")
    for number, weekday in enumerate(WEEKDAYS):
        if name in (weekday, weekday[:3]):
            days = (today.weekday() - number) % 7
            if days == 0 and words.startswith("last "):
                days = 7
            return today - DAY * days
    words = re.sub(r"(?<=\d)(?:st|nd|rd|th)\b", "", words)
    days_meant = _try_formats(words, DATE_FORMATS) or _try_formats(words, ("%d/%m/%Y", "%m/%d/%Y"))
    if len(days_meant) == 1:  # 03/04/2026 is refused, because it means different days in different countries
        return days_meant.pop()
    for year in (today.year, today.year - 1):
        for day in _try_formats(f"{words} {year}", tuple(f"{form} %Y" for form in YEARLESS_FORMATS)):
            if day <= today:
                return day
    raise ValueError(words)


def _try_formats(words: str, formats: tuple[str, ...]) -> set[date]:
    """Return the dates that a text can mean in any of the formats."""
    days = set()
    for form in formats:
        with contextlib.suppress(ValueError):
            days.add(datetime.strptime(words, form).date())
    return days


def _place(naive: datetime, zone: tzinfo | None) -> datetime:
    """Add a time zone to a naive time. None stands for this machine's zone."""
    return naive.astimezone() if zone is None else naive.replace(tzinfo=zone)
