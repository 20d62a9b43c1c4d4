"""Decides which of two nodes that both have a message may drop it, by counting the message's handovers.

A node that has a message in its queue has *custody* of it. After a lost reply, a takeover or an import, several nodes
may have custody of one message, and each may learn of the others at any later time. One rule decides who may let go:

    A node ends its custody only when the mail has left the mesh, or in favour of a custody with a higher number.

The custody with the highest number therefore ends only when the mail leaves the mesh, and no two nodes can each rely
on the other. Where the numbers are equal or unknown, both nodes keep the message and it may arrive twice.

    handover                        number of the new custody       the old custody ends when
    transfer or drain to a peer     (relays + 1, 0)                 the peer answers 250
    takeover from a second copy     (relays, adoptions + 1)         the owner learns of it (`transfer.GiveUp`)
    export and import               (relays, adoptions + 1)         the export file is on disk
    takeover in PostgreSQL          unchanged                       the rows move, in the same transaction

Numbers are compared as pairs. Transfers count first, so that a peer which received a message from a dead node outranks
the heir of that node, and recognises the heir's transfer as a repeat.

Both parts are in the JSON document of an entry, which copies and export files carry unchanged.
"""

import json
from typing import NamedTuple

from smtp_edge.core.queue.sql.schema.rows import to_json

_UNREADABLE = (ValueError, KeyError, TypeError, RecursionError)


class Custody(NamedTuple):
    """The handover counts of a message, which decide which node keeps it if several have it.

    The pair rises with each handover. A node may drop its copy only in favour of a node with a higher pair.
    """

    relays: int = 0
    """How many transfers between nodes the message has behind it: the length of its trace."""
    adoptions: int = 0
    """How often the message was taken over from a dead node, or imported, since it was last sent between nodes."""


def read_custody(document: str) -> Custody:
    """Return the handover counts in the JSON document of a queue entry, or zeros if the document is damaged."""
    try:
        fields = json.loads(document)
        return Custody(len(fields["trace"]), int(fields.get("adoptions", 0)))
    except _UNREADABLE:
        return Custody()


def set_adoptions(document: str, adoptions: int) -> str:
    """Return the JSON document of an entry with its count of takeovers and imports set to `adoptions`.

    A damaged document is returned unchanged.
    """
    try:
        return to_json({**json.loads(document), "adoptions": adoptions})
    except _UNREADABLE:
        return document
