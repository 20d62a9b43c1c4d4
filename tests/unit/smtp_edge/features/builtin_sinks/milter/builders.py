"""Builds a milter sink without a node, and packets of the milter protocol."""

import struct
from collections.abc import Sequence
from pathlib import Path

from smtp_edge.features.builtin_sinks.milter.sink import Milter
from smtp_edge.sinks.testing import FakeNode


def milter(address: str, owns: Sequence[str] = ()) -> Milter:
    sink = Milter(address, owns=owns)
    sink.node = FakeNode(Path(), hostname="relay.test")
    return sink


def packet(kind: bytes, payload: bytes = b"") -> bytes:
    return struct.pack(">I", len(payload) + 1) + kind + payload
