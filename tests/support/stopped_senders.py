"""Stops a sender without a book of orders."""

from smtp_edge.features.senders.stops import STOP, Stop, Stops, encode_stop


def stop_only(stops: Stops, name: str) -> None:
    """Make `name` the only sender that is stopped."""
    stops.update({(STOP, name): encode_stop(Stop(name, 1.0, stopped=True))})
