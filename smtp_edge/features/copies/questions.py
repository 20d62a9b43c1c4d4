"""The kinds of `pb.Question`, the one request with which nodes ask and tell each other about a queue. No I/O.

    kind             from    to           fields that are set  the receiver
    log id request   owner   any member   none                 answers with its log id (`past`)
    poll             owner   any member   `opening`            also names the possible heirs (`heirs`)
    stale notice     owner   any member   `outdated`           records that the copies up to this session are stale
    status request   keeper  the owner    `mark`, `unreported` says whether it has the queue, and needs the copies
    vote request     keeper  witnesses    `mark`               if it sees the owner dead, records a possible heir
    pre-vote         keeper  witnesses    `mark`, `waits`      answers as to a vote request, but records nothing
    takeover ids     heir    witnesses    `record`, `complete` records which messages were taken over
    takeover total   heir    any member   `taken` or `empty`   shows the count in `status`

Every kind also has `owner` and `queue`. The protocol has no field for the kind, and all get the same `pb.Answer`.

The protocol is shared with other releases, so some of its names differ from those in this package:

    Answer.past        the log id of the node that answers
    Answer.away        it sees the owner as dead
    Answer.session     the session of its last full sync
    Answer.outdated    the session up to which it was told that copies are stale
    Answer.has_file    it is or was a keeper of the queue, or has records of a takeover
    Receipt.blank      the keeper has no file for the queue, or only one from a backup
    Part.whole         the part ends the full sync
    Part.taken_noted   the owner has applied the takeover report
    Mark               a `LineagePosition`
"""

import enum
from collections.abc import Mapping

from gossip.linkstate import NodeId
from smtp_edge.features.copies.capture import LineagePosition
from smtp_edge.features.copies.parts import encode_position
from smtpmesh.copies.v1 import copies_pb2 as pb


class WitnessDuty(enum.Enum):
    """What a node has to write into its takeover log before it answers a question."""

    NONE = enum.auto()
    RECORD_HEIR = enum.auto()
    """The caller is a possible heir. If the write fails, the node changes its log id, and still answers."""
    RECORD_NOTICE = enum.auto()
    """The content of a stale notice or of takeover ids. If the write fails, so does the call."""


def find_witness_duty(question: pb.Question, caller: NodeId, receiver: NodeId, *, sees_dead: bool) -> WitnessDuty:
    """Return what `receiver` has to record. `sees_dead` is True if it considers the owner of the queue dead."""
    if question.record or question.complete or question.outdated:
        return WitnessDuty.RECORD_NOTICE
    if question.owner in (caller, receiver):
        return WitnessDuty.NONE
    grants_vote = sees_dead and not question.waits
    return WitnessDuty.RECORD_HEIR if grants_vote or question.taken else WitnessDuty.NONE


def build_log_id_request(owner: NodeId, queue_uuid: str) -> pb.Question:
    return pb.Question(owner=owner, queue=queue_uuid)


def build_poll(owner: NodeId, next_handshake: pb.Opening, *, wants_memos: bool) -> pb.Question:
    """Build a poll. From `next_handshake`, a keeper sees whether the queue was restored from a backup."""
    return pb.Question(owner=owner, queue=next_handshake.queue, opening=next_handshake, wants_memos=wants_memos)


def build_stale_notice(owner: NodeId, queue_uuid: str, stale_through: int) -> pb.Question:
    return pb.Question(owner=owner, queue=queue_uuid, outdated=stale_through)


def build_status_request(owner: NodeId, queue_uuid: str, position: LineagePosition | None) -> pb.Question:
    """Build a status request about copies that have reached `position`."""
    return pb.Question(owner=owner, queue=queue_uuid, mark=encode_position(position))


def build_vote_request(
    owner: NodeId, queue_uuid: str, position: LineagePosition | None, *, is_pre_vote: bool
) -> pb.Question:
    """Build a vote request. With `is_pre_vote`, the keeper promises to take nothing over, whatever the answer."""
    return pb.Question(owner=owner, queue=queue_uuid, mark=encode_position(position), waits=is_pre_vote)


def build_takeover_ids(owner: NodeId, queue_uuid: str, adoptions: Mapping[str, int], *, is_last: bool) -> pb.Question:
    """Build one page of the messages that were taken over. `adoptions` is keyed by queue id."""
    return pb.Question(owner=owner, queue=queue_uuid, record=adoptions, complete=is_last)


def build_takeover_total(owner: NodeId, queue_uuid: str, total: int) -> pb.Question:
    # Without `waits`, a witness would read a total of 0 as a vote request.
    return pb.Question(owner=owner, queue=queue_uuid, taken=total, empty=not total, waits=not total)
