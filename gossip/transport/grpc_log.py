"""Turns the messages of gRPC's C core about refused TLS handshakes into log events, and limits repeated log lines.

Python's own `sys.stderr` keeps the real file descriptor, and only what the core writes to descriptor 2 goes through a
pipe. Lines about refused handshakes become `gossip.handshake_refused` events. The core's informational lines (level I)
and those with `OTHER_NODE` are dropped, and everything else passes unchanged.
"""

import contextlib
import os
import re
import sys
import threading
import time
from collections.abc import Hashable
from typing import BinaryIO

import structlog

PERIOD_S = 60.0
KEYS_MAX = 1000
"""Most different log messages that are remembered to suppress their repetition. The oldest is forgotten first."""


class Repeats:
    """Limits repeated log lines to one for each key and period."""

    def __init__(self, period_s: float = PERIOD_S) -> None:
        self._period_s = period_s
        self._logged_at: dict[Hashable, float] = {}

    def is_new(self, key: Hashable, now: float) -> bool:
        """Return True if a key has not been logged within the period, and note that it is logged now."""
        logged_at = self._logged_at.get(key)
        if logged_at is not None and now - logged_at < self._period_s:
            return False
        self._logged_at.pop(key, None)
        self._logged_at[key] = now
        if len(self._logged_at) > KEYS_MAX:
            del self._logged_at[next(iter(self._logged_at))]
        return True


log = structlog.get_logger()

_HANDSHAKE = re.compile(rb"Handshake failed with error (.*)")
HANDSHAKE_PERIOD_S = 1.0
"""Refusals with one reason are logged once in this time. It is short, because the core does not name the client."""
_INFORMATION = re.compile(rb"I\d{4} \d\d:")
OTHER_NODE = b"No match found for server name"
"""Marks the line about a connection that has led to another node, as is usual behind a load balancer."""
LINE_BYTES_MAX = 64 * 1024
REASONS = {
    "CERTIFICATE_VERIFY_FAILED": "the caller's certificate is not of this cluster's authority",
    "PEER_DID_NOT_RETURN_A_CERTIFICATE": "the caller showed no certificate",
}


def install_core_log() -> None:
    """Filter what gRPC's C core writes to standard error, so that refused TLS handshakes become log events.

    This redirects file descriptor 2. Call it once, before logging is configured and gRPC starts.
    """
    stderr_fd = os.dup(2)
    sys.stderr = os.fdopen(stderr_fd, "w", buffering=1, encoding="utf-8", errors="backslashreplace")
    reading, writing = os.pipe()
    os.dup2(writing, 2)
    os.close(writing)
    source = os.fdopen(reading, "rb", buffering=0)
    threading.Thread(target=_pump, args=(source,), name="core-log", daemon=True).start()


def _pump(source: BinaryIO) -> None:
    """Filter the lines of the pipe.

    This must never stop, because a full pipe would block every writer to descriptor 2.
    """
    pending = b""
    repeats = Repeats(HANDSHAKE_PERIOD_S)
    while chunk := source.read(4096):
        *lines, pending = (pending + chunk).split(b"\n")
        if len(pending) > LINE_BYTES_MAX:
            lines = [*lines, pending]
            pending = b""
        for line in lines:
            with contextlib.suppress(Exception):
                _handle(line, repeats)


def _handle(line: bytes, repeats: Repeats) -> None:
    """Log a line of the core as a refused handshake, drop it if it is informational, or else pass it on."""
    reason = parse_refusal(line)
    if reason is None:
        if not _INFORMATION.match(line) and OTHER_NODE not in line:
            sys.stderr.write(line.decode("utf-8", "backslashreplace") + "\n")
    elif repeats.is_new(reason, time.monotonic()):
        # Event gossip.handshake_refused: The TLS handshake of an incoming gossip connection has failed.
        log.warning("gossip.handshake_refused", reason=reason)


def parse_refusal(line: bytes) -> str | None:
    """Return why the core refused a handshake, or None if the line is about something else."""
    match = _HANDSHAKE.search(line)
    if match is None:
        return None
    words: list[str] = [word.decode() for word in re.findall(rb"[A-Z][A-Z_]{9,}", match[1])]
    for word in words:
        if word in REASONS:
            return REASONS[word]
    return words[-1].lower().replace("_", " ") if words else match[1].decode("utf-8", "replace")[:200]
