"""The admin call that returns the content of a waiting message, in pieces, because streams are not forwarded."""

import structlog

from smtp_edge.admin.calls.handler import DATA_LOSS, NOT_FOUND, shows_mail
from smtp_edge.admin.client.answers import CallError
from smtp_edge.base.runtime.content_threads import run_in_disk_thread
from smtp_edge.base.smtp.dot_stuffing import unstuff_piece
from smtp_edge.base.smtp.headers.origin_field import record_origin
from smtp_edge.base.smtp.headers.stranger_mark import MARK
from smtp_edge.base.storage.spool import MailDataLost, open_view
from smtp_edge.core.queue.search.selection import Selection
from smtp_edge.envelope import MailData
from smtp_edge.node.node import Node
from smtp_edge.sinks.message.message import Content
from smtpmesh.admin.v1 import admin_pb2 as pb

log = structlog.get_logger()

PIECE_BYTES = 1024 * 1024
"""The most mail data in one response. gRPC clients refuse responses above 4 MiB."""


@shows_mail
async def read_message(node: Node, request: pb.ReadMessageRequest, by: str) -> pb.ReadMessageResponse:
    """Return a piece of a message. Every piece is logged, because a caller can begin anywhere."""
    page = await node.store.find(Selection(queue_ids=(request.queue_id,)), 1, with_data=True)
    if not page.found:
        raise CallError(f"the message {request.queue_id!r} is not in the queue, or is damaged", NOT_FOUND)
    entry = page.found[0].entry
    start = request.position
    # Event message.read: Somebody has read a message. A large one has a line for each MiB.
    log.info("message.read", queue_id=entry.queue_id, by=by, header_only=request.header_only, position=start)
    try:
        size_bytes = (await Content.load(entry.data)).body_at if request.header_only else entry.data.size_bytes
        end = min(start + PIECE_BYTES, size_bytes)
        piece = await run_in_disk_thread(_read_piece, entry.data, start, end)
    except MailDataLost as error:
        raise CallError(f"{entry.queue_id}: {error}", DATA_LOSS) from error
    origin = entry.envelope.with_origin(entry.written_by).origin
    mark = MARK if origin.stranger_wrote_from or origin.stranger_chose_sender else b""
    content = piece if start else record_origin(origin, entry.envelope.sender) + mark + entry.received_field + piece
    return pb.ReadMessageResponse(content=content, next_position=end if end < size_bytes else 0)


def _read_piece(data: MailData, start: int, end: int) -> bytes:
    with open_view(data) as view:
        return unstuff_piece(bytes(view[max(0, start - 2) : start]), bytes(view[start:end]))
