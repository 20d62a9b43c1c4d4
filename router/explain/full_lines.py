"""Says which full lines hold up the mail of a class, for `health` and `why`."""

from collections.abc import Iterable

from router.bit_rate import format_bit_rate
from router.links.measured_link import MeasuredLink


def describe_full_lines(links: Iterable[MeasuredLink], now: float) -> str:
    """Name those of the links whose lines carry mail and have long been full. Return an empty string if none has."""
    full = (link for link in links if link.open_count and link.line.has_stayed_full(now))
    return "; ".join(f"the line to {link.label} is full{_describe_load(link)}" for link in full)


def _describe_load(link: MeasuredLink) -> str:
    figures = []
    if link.watch.queueing_s:
        figures.append(f"packets wait for {link.watch.queueing_s:.1f} s")
    if link.line.bandwidth:
        figures.append(f"mail gets {format_bit_rate(link.line.bandwidth)}")
    return f" ({', '.join(figures)})" if figures else ""
