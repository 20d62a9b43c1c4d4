"""Builds the line that a stand-in writes to its ledger for each message."""

import hashlib
import re
from collections.abc import Sequence

ID_HEADER = "X-Demo-Id"
"""The header field with which a client names a message for the ledger."""


def build_record(sender: str, recipients: Sequence[str], client: str, data: bytes, at: float) -> dict[str, object]:
    """Build the ledger entry for a message. `received` lists its Received headers, unfolded and newest first."""
    head, _, body = data.partition(b"\r\n\r\n")
    if data.startswith(b"\r\n"):
        head = b""
        body = data[2:]
    fields = re.sub(rb"\r\n[ \t]+", b" ", head).decode("utf-8", "replace").split("\r\n")
    named: dict[str, list[str]] = {}
    for line in fields:
        name, colon, value = line.partition(":")
        if colon:
            named.setdefault(name.strip().lower(), []).append(value.strip())
    ids = named.get(ID_HEADER.lower()) or named.get("message-id") or named.get("subject") or [""]
    return {
        "id": ids[0],
        "at": round(at, 6),
        "size_bytes": len(data),
        "body_sha256": hashlib.sha256(body).hexdigest(),
        "client": client,
        "sender": sender,
        "recipients": recipients,
        "subject": (named.get("subject") or [""])[0],
        "received": named.get("received", []),
    }
