"""Silence for benchmarks of meshes in virtual time."""

import structlog


def hush() -> None:
    """No log in this process: what a mesh of relays says is nobody's here."""
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(50))
