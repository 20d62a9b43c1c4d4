"""The `disclaimer` sink, which adds a footer to messages."""

from smtp_edge.features.builtin_sinks.disclaimer.sink import Disclaimer

__all__ = ["Disclaimer"]
