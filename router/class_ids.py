"""Reads the ids of destination classes (`router.policy`). It imports nothing, so that commands start quickly."""

MX_VIA = "mx"
"""The `via` word of a route that delivers to the destination's own MX hosts."""
DIRECT_PREFIX = f"{MX_VIA}:"
ABOVE = ">"
"""Separates a route's name from the size that the mail of a class exceeds."""
LIMIT_DIGITS_MAX = 16


ALL_DOMAINS = f"{DIRECT_PREFIX}*"
"""The class that stands for all direct delivery, and its one exit."""
MX_NAME = "MX hosts"
"""The name under which all MX hosts are shown together."""


def split_class_id(class_id: str) -> tuple[str, int]:
    """Split a class id into the route's name, or `mx:DOMAIN`, and the size that its mail exceeds, or 0."""
    name, _, limit = class_id.partition(ABOVE)
    return (name, int(limit)) if limit.isdecimal() and len(limit) <= LIMIT_DIGITS_MAX else (class_id, 0)


def name_route(class_id: str) -> str:
    """Return what people are shown for a class: `default`, or `default (over 40 MiB)` for the route's large mail."""
    if class_id == ALL_DOMAINS:
        return "direct delivery"
    name, above_bytes = split_class_id(class_id)
    return f"{name} (over {name_size(above_bytes)})" if above_bytes else name


def name_size(size_bytes: int) -> str:
    return f"{round(size_bytes / 2**20, 1):g} MiB" if size_bytes >= 2**20 else f"{size_bytes} bytes"
