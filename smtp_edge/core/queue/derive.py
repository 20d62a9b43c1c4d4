"""`derive`, the constructor of all mail that is made from other mail. It does no I/O.

    derivation             the new message inherits
    an alias or a list     the origin, the age, the Received field and the client
    a sink's answer        the origin, but its addresses are the node's own
    a kept message         the origin that the sink has kept with it
    a report               who wrote the message, but nothing that chooses a route, because a report must arrive

No restriction is copied. The new recipients get the one that the origin's submission would get for them
(`find_author`), so that rules by sender follow the text, and rules by recipient do not.
"""

import enum
from datetime import datetime, timedelta

from router.policy import Submission
from router.value import replace, value
from smtp_edge.core.queue.entry import EntryKind, QueueEntry
from smtp_edge.envelope import Envelope, MailData, Origin

_REPORTS = (EntryKind.REPORT, EntryKind.DOUBLE_BOUNCE, EntryKind.HOLD_NOTICE)
_FORMER_AUTHOR = b"From: Mail delivery <postmaster@"
"""What marks a report in a queue of release 0.1.0, which does not name the submitter."""


class Derivation(enum.Enum):
    """How a message is made from another. A test crosses each member with the fields of `Restriction` and `Origin`."""

    ALIAS = enum.auto()
    LIST = enum.auto()
    """A copy under another sender."""
    ANSWER = enum.auto()
    """Mail that a sink writes because of a message."""
    PASSED_ON = enum.auto()
    """A message that a sink has kept and now sends, such as an approved post."""
    REPORT = enum.auto()


@value
class Draft:
    """What a message that begins on this node has of its own."""

    node_id: str
    queue_id: str
    at: datetime
    lifetime: timedelta
    envelope: Envelope
    data: MailData
    client: str
    """Who has made the message, for operators."""
    kind: EntryKind = EntryKind.SINK
    """The mail of an alias or a list has the kind of its parent instead."""


def derive(parent: QueueEntry | None, derivation: Derivation, draft: Draft, origin: Origin | None = None) -> QueueEntry:
    """Build the entry of a message that is made from `parent`, which is None if a sink writes outside `expand`.

    `origin` replaces that of the parent, as when a list has put its own address into From.
    """
    written_by = origin or (parent.written_by if parent is not None else Origin(draft.envelope.sender))
    entry = QueueEntry(
        draft.queue_id,
        draft.at,
        draft.at + draft.lifetime,
        draft.envelope,
        draft.data,
        global_id=f"{draft.node_id}/{draft.queue_id}",
        client=draft.client,
        kind=draft.kind,
        written_by=written_by,
        generation=parent.generation if parent is not None else 0,
    )
    match derivation:
        case Derivation.ALIAS | Derivation.LIST if parent is not None:
            return replace(
                entry,
                received_at=parent.received_at,
                expires_at=parent.expires_at,
                received_field=parent.received_field,
                client_address=parent.client_address,
                kind=parent.kind,
                parent_id=parent.queue_id,
            )
        case Derivation.ANSWER:
            return replace(entry, written_by=written_by.for_answer())
        case Derivation.PASSED_ON:
            is_same_sender = draft.envelope.sender == written_by.sender
            return (
                entry if is_same_sender else replace(entry, written_by=replace(written_by, stranger_chose_sender=False))
            )
        case Derivation.REPORT:
            return replace(entry, written_by=written_by.for_report())
        case _:
            raise ValueError(f"{derivation} needs a parent")


def find_author(entry: QueueEntry) -> Submission | None:
    """Return the submission whose rules apply to a message besides its own, because it has that text.

    Return None for a message under its first sender, for a report, and for a peer's mail, which carries its rules.
    """
    origin = entry.written_by
    has_first_sender = origin.sender in (entry.envelope.sender, "")
    if has_first_sender or entry.trace or is_report(entry):
        return None
    return Submission(origin.sender, origin.user, origin.stranger, origin.selected, origin.selectors)


def is_report(entry: QueueEntry) -> bool:
    """Return True for a notification that a node of this cluster has built, also after aliases and transfers."""
    if entry.envelope.sender:
        return False
    # A queue of release 0.1.0 may not name the submitter, so its reports are recognised by their From field.
    is_known = entry.kind or entry.client_address or entry.written_by.user
    return entry.kind in _REPORTS if is_known else _FORMER_AUTHOR in entry.data.header
