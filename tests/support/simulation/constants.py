"""Gives a constant of the product another value, also in the earlier commits with which benches compare."""

import re
from importlib.util import find_spec
from unittest import mock


def patch_constant(name, value):
    """Return a context in which a constant below `smtp_edge` has this value."""
    if find_spec("smtp_edge.control.health") is None:  # as in 0.9.0
        name = re.sub(r"^control\.(health|recovery)\.", "control.", name)
    return mock.patch(f"smtp_edge.{name}", value)
