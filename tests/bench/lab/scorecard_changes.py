"""Decides whether a figure of `bench scorecard` has changed by more than chance, and whether a loss is accepted."""

from collections.abc import Collection, Sequence
from statistics import median
from typing import Annotated, Literal

import msgspec

SPREAD_FACTOR = 2
"""A median must change by this many times the deviations of both trees together."""
CHANGE_MIN = 0.1
"""A median must change by this share, because three seeds can agree closely by chance."""
STEPS_MIN = {
    "delay": 0.25,
    "throughput": 0.0,
    "bounces": 0,
    "duplicates": 0,
    "refusals": 5,
    "share": 0.02,
    "cost": 0.5,
    "transfers": 10,
    "probes": 10,
    "OK": 10,
}
"""By the last word of a figure's name, the largest change that nobody would notice."""

Change = Literal["better", "worse", ""]


class Loss(msgspec.Struct, forbid_unknown_fields=True):
    """A figure that may be worse than in a release."""

    release: Annotated[str, msgspec.Meta(pattern=r"^\d+\.\d+\.\d+$")]
    """The number of the last release that was better. The loss is also accepted beside earlier ones."""
    row: str
    figure: str
    worst: float
    """The worst median that is accepted."""
    reason: str


class _LossesFile(msgspec.Struct, forbid_unknown_fields=True):
    loss: list[Loss] = []


def find_change(figure: str, old: Sequence[float], new: Sequence[float]) -> Change:
    """Compare the values that the same seeds give for a figure.

    It has changed if the median has moved beyond the spread, and no seed has moved the other way.
    """
    shift = median(new) - median(old)
    spread = SPREAD_FACTOR * (_compute_deviation(old) + _compute_deviation(new))
    noise = max(spread, CHANGE_MIN * median(old), STEPS_MIN[figure.split()[-1]])
    is_contradicted = any((after - before) * shift < 0 for before, after in zip(old, new, strict=True))
    if is_contradicted or abs(shift) <= noise:
        return ""
    return "worse" if _is_worse(figure, median(new), median(old)) else "better"


def parse_losses(text: str, rows: Collection[str], last_release: str) -> list[Loss]:
    """Parse the file of the accepted losses. Raises ValueError for a mistake."""
    losses = msgspec.toml.decode(text, type=_LossesFile).loss
    for loss in losses:
        if loss.row not in rows:
            raise ValueError(f"there is no row {loss.row!r}")
        if loss.figure.rpartition(" ")[2] not in STEPS_MIN:
            raise ValueError(f"there is no figure {loss.figure!r}")
        if _parse_number(loss.release) > _parse_number(last_release):
            raise ValueError(f"there is no release {loss.release} yet")
    return losses


def find_reason(losses: Sequence[Loss], release: str, row: str, figure: str, new: Sequence[float]) -> str:
    """Return why a figure may be worse than in the release with this number, or an empty string if it may not."""
    for loss in losses:
        is_listed = (loss.row, loss.figure) == (row, figure) and _parse_number(release) <= _parse_number(loss.release)
        if is_listed and not _is_worse(figure, median(new), loss.worst):
            return loss.reason
    return ""


def _compute_deviation(values: Sequence[float]) -> float:
    """Return the median absolute deviation. Unlike the range, it lets no single odd seed hide a change."""
    middle = median(values)
    return median(abs(value - middle) for value in values)


def _is_worse(figure: str, value: float, other: float) -> bool:
    return value < other if figure == "throughput" else value > other


def _parse_number(release: str) -> tuple[int, ...]:
    return tuple(map(int, release.split(".")))
