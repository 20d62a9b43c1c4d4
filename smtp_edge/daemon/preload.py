"""Loads at a node's start what it would otherwise read from disk at the first refusal or error.

By then no file descriptor may be free, or the package may be in the middle of being replaced.
"""

import codecs
import traceback

from smtp_edge.base.replies.reader import load_shipped

CODECS = ("ascii", "cp1252", "idna", "latin-1", "unicode_escape", "utf-8-sig", "utf-16-be", "utf-16-le")
"""The codecs that the node itself names. Python imports each at its first use."""


def preload_error_paths() -> None:
    """Read the table of replies, and import the codecs and whatever Python needs to write a traceback."""
    load_shipped()
    for name in CODECS:
        codecs.lookup(name)
    try:
        getattr(codecs, "lookups")  # noqa: B009  (a misspelt name has Python look for the right one)
    except AttributeError:
        traceback.format_exc()
