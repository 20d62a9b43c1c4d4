"""Does the work of `queue cat`: finds the node at which a message waits, and copies the message from there."""

import codecs
import contextlib
import os
import sys
from collections.abc import Iterable, Iterator
from dataclasses import asdict
from functools import partial
from pathlib import Path
from typing import BinaryIO

from smtp_edge.admin.client.answers import list_named_values, list_values
from smtp_edge.admin.client.content import read_content
from smtp_edge.admin.client.node_client import NodeClient
from smtp_edge.admin.client.search import find_mail
from smtp_edge.cli.shared.all_nodes import Caller, drop_absent, exit_on_failure, report_failures
from smtp_edge.cli.shared.common import EXIT_NOT_DONE, fail, to_json_object
from smtp_edge.core.queue.entry import DeliveryState
from smtp_edge.sinks.message.preview import Preview, build_preview, escape_controls
lazy from smtpmesh.admin.v1 import admin_pb2 as pb


def print_message(caller: Caller, queue_id: str, output: Path | None, *, header_only: bool, as_text: bool) -> None:
    """Write a message to `output` or to standard output. Exit with an error unless all of it was written."""
    node, waiting_id = _locate(caller, queue_id)

    def copy(file: BinaryIO, client: NodeClient) -> bool:
        pieces: Iterable[bytes] = read_content(client, waiting_id, header_only=header_only)
        if caller.as_json:
            pieces = [f"{to_json_object(asdict(build_preview(pieces)))}\n".encode()]
        elif as_text:
            pieces = [_format_preview(build_preview(pieces)).encode()]
        file.writelines(escape_for_terminal(pieces) if file.isatty() else pieces)
        file.flush()
        return True

    with _create(output) if output else contextlib.nullcontext(sys.stdout.buffer) as file:
        answers = caller.ask(partial(copy, file), nodes=[node])
        exit_on_failure(answers)
        if not list_values(answers):
            sys.exit(EXIT_NOT_DONE)


def escape_for_terminal(pieces: Iterable[bytes]) -> Iterator[bytes]:
    """Yield a message with escapes in place of its control characters, and of the bytes that are not UTF-8."""
    kept = ""
    for decoded in codecs.iterdecode(pieces, "utf-8", "backslashreplace"):
        text = kept + decoded
        kept = "\r" if text.endswith("\r") else ""  # its LF may be in the next piece
        yield escape_controls(text.removesuffix("\r")).encode()
    yield escape_controls(kept).encode()


def _locate(caller: Caller, queue_id: str) -> tuple[str, str]:
    """Return the node at which a message waits and its queue id there, or exit."""
    request = pb.GetMessageRequest(queue_id=queue_id, deliveries_max=1)
    answers = drop_absent(caller.ask_cluster(lambda client: client.GetMessage(request)))
    for node, message in list_named_values(answers):
        if not all(DeliveryState(delivery.state).final for delivery in message.deliveries):
            return node, message.queue_id
    if not list_values(answers):
        exit_on_failure(answers)
        sys.exit(EXIT_NOT_DONE)
    # Another node or an alias may have given the message a new id.
    found = find_mail(caller, pb.MailFilter(words=[queue_id])).messages
    waiting = [record for item in found for record in item.records if _is_waiting(record)]
    if not waiting:
        report_failures(answers)
        fail(f"{queue_id} has left the queue with its content; see `smtpmesh queue show {queue_id}`", EXIT_NOT_DONE)
    return waiting[0].node_name, waiting[0].queue_id


def _is_waiting(record: pb.MailRecord) -> bool:
    return any(outcome.status in ("waiting", "held") for outcome in record.outcomes)


@contextlib.contextmanager
def _create(path: Path) -> Iterator[BinaryIO]:
    """Create a file with mode 0600, and remove it again unless the block succeeds. Exit if it cannot be written."""
    try:
        with contextlib.ExitStack() as undo:
            with open(path, "xb", opener=partial(os.open, mode=0o600)) as file:
                undo.callback(path.unlink)
                yield file
            undo.pop_all()
    except OSError as error:
        fail(f"{path}: {error.strerror}", EXIT_NOT_DONE)


def _format_preview(preview: Preview) -> str:
    lines = [f"From: {preview.author}", f"Subject: {preview.subject}"]
    lines += [f"Attachment: {name}" for name in preview.attachments]
    lines += ["", preview.text.rstrip("\n")]
    if preview.is_cut:
        lines.append("[The message has more. Without --text, all of it is printed.]")
    return "".join(f"{line}\n" for line in lines)
