"""The `maildir` sink, which delivers mail to Maildir folders."""

from smtp_edge.features.builtin_sinks.maildir.sink import Maildir

__all__ = ["Maildir"]
