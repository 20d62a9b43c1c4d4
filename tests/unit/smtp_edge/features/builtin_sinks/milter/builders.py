"""Builds a milter sink without a node, and packets of the milter protocol."""

from __future__ import annotations

import struct
from collections.abc import Sequence
from typing import cast

from smtp_edge.features.builtin_sinks.milter.sink import Milter
from smtp_edge.sinks.api import NodeServices


class Node:
    """What the sink asks of its node."""

    hostname = "relay.test"


def milter(address: str, owns: Sequence[str] = ()) -> Milter:
    sink = Milter(address, owns=owns)
    sink.node = cast(NodeServices, Node())
    return sink


def packet(kind: bytes, payload: bytes = b"") -> bytes:
    return struct.pack(">I", len(payload) + 1) + kind + payload
