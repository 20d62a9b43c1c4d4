"""Names the ways by which mail gets into a queue other than from a client.

A message's `Restriction` and `Origin` must survive each of them. A test crosses these members with all their fields.
"""

import enum


class Way(enum.StrEnum):
    """How a message moves on, or how one is made from another."""

    TRANSFER = "transfer"
    DRAIN = "drain"
    MOVE = "move to a node"
    RESTART = "restart"
    DIVISION = "division"
    TAKEOVER = "takeover"
    TAKEOVER_IN_DATABASE = "takeover in a database"
    IMPORT = "import"
    ALIAS = "alias"
    LIST = "list"
    """A copy under another sender."""
    ANSWER = "answer"
    """Mail that a sink writes because of a message."""
    PASSED_ON = "passed on"
    """A message that a sink has kept and now sends, such as an approved post."""
    REPORT = "report"
    FILE = "file"
    """`smtpmesh send` submits a message of the archive again."""
