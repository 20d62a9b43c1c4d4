"""The `aliases` sink, which expands addresses from an alias file."""

from smtp_edge.features.builtin_sinks.aliases.sink import Aliases

__all__ = ["Aliases"]
