"""Counts the deliveries in the queue by domain and age, as Postfix's qshape does. Each age column doubles.

    domain         total  5  10  20  40  80  160  320  640  1280  1280+     minutes
    example.org      412  3  17  40 ...

Numbers only in the first columns are a burst, one row with a long tail is a destination that does not answer, and long
tails in all rows are a node that cannot keep up."""

import enum
from bisect import bisect_left
from collections.abc import Iterable
from dataclasses import dataclass
from itertools import repeat

BOUNDS_S = tuple(300.0 * 2**step for step in range(9))
"""Upper bounds of the columns: 5, 10, ... 1280 minutes. Older deliveries have one more column."""
ROWS_MAX = 100_000
"""Most domains or classes that get a row of their own in the age histogram. The rest share one row."""
OTHERS = "(others)"


class ShapeBy(enum.StrEnum):
    """What each row of the queue's age histogram counts: a recipient domain, a sender domain or a class."""

    RECIPIENT = "recipient"
    """Domains of recipients: a delivery counts once for each of its domains."""
    SENDER = "sender"
    """Domains of senders. `<>` stands for the null reverse-path of bounces."""
    CLASS = "class"


@dataclass(frozen=True, slots=True)
class AgeHistogramRow:
    """The number of deliveries in each age column for one domain or class."""

    name: str
    counts: tuple[int, ...]
    """One count for each of `BOUNDS_S`, followed by the count of older deliveries."""

    @property
    def total(self) -> int:
        return sum(self.counts)


class AgeHistogram:
    """A table that counts deliveries by age, with one row for each domain or class."""

    def __init__(self) -> None:
        self._counts: dict[str, list[int]] = {}
        self._all = [0] * (len(BOUNDS_S) + 1)

    def add(self, names: Iterable[str], age_s: float) -> None:
        """Count a delivery of the given age in each of the rows `names`, which are its domains or its class."""
        column = bisect_left(BOUNDS_S, age_s)
        self._all[column] += 1
        for name in names:
            self._get_row(name)[column] += 1

    def add_each(self, names: Iterable[str], ages_s: Iterable[float]) -> None:
        """Count many deliveries, each with one name and one age. This is faster than `add`."""
        rows = self._counts
        totals = self._all
        for name, column in zip(names, map(bisect_left, repeat(BOUNDS_S), ages_s), strict=True):
            row = rows.get(name) or self._get_row(name)
            row[column] += 1
            totals[column] += 1

    def _get_row(self, name: str) -> list[int]:
        """Return the counts of a domain or class. A new name gets a new row, or `OTHERS` if the table is full."""
        has_own = name in self._counts or len(self._counts) < ROWS_MAX
        return self._counts.setdefault(name if has_own else OTHERS, [0] * (len(BOUNDS_S) + 1))

    def rows(self, limit: int) -> tuple[AgeHistogramRow, ...]:
        """Return the `limit` rows with the most deliveries. Ties are sorted by name."""
        rows = [AgeHistogramRow(name, tuple(counts)) for name, counts in self._counts.items()]
        return tuple(sorted(rows, key=lambda row: (-row.total, row.name))[:limit])

    @property
    def all(self) -> AgeHistogramRow:
        """The row of totals, in which each delivery counts once even if it has several domains."""
        return AgeHistogramRow("TOTAL", tuple(self._all))

    @property
    def name_count(self) -> int:
        """The number of rows, without the total row."""
        return len(self._counts)
