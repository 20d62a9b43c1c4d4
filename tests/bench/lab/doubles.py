"""What the relays say about messages that arrived twice without a reason, so that somebody can find one.

Their logs can be kept, too.
"""

import tempfile
from collections.abc import Iterator
from contextlib import AbstractContextManager, nullcontext
from datetime import datetime
from pathlib import Path

from smtp_edge.testing.log_reader import LogReader
from smtp_edge.tools.demo.cluster import Cluster
from smtp_edge.tools.demo.ledger import Ledger

SHOWN_MAX = 20
PREFIX = "smtpmesh-bench-"
OF_ALL = ("copies.", "queue.", "gossip.peer")
"""Beginnings of events that may concern any message."""
AROUND_S = 10.0


def open_place(folder: Path | None) -> AbstractContextManager[Path | str]:
    """Where a cluster works: a folder that stays, or by default one that does not."""
    return nullcontext(folder) if folder is not None else tempfile.TemporaryDirectory(prefix=PREFIX)


def tell_doubles(cluster: Cluster, ledger: Ledger) -> str:
    """For each of them its arrivals, the log lines with its ids, and what happened to the relays meanwhile."""
    found = [double.message_id for double in ledger.doubled if double.kind == "mesh"][:SHOWN_MAX]
    if not found:
        return ""
    lines = list(_read_lines(cluster))
    lines += [(kill.at, kill.name, "", "killed") for kill in cluster.kills]
    lines += [(kill.back_at, kill.name, "", "is back") for kill in cluster.kills if kill.back_at is not None]
    return "\n".join(line for message_id in found for line in _tell(cluster, message_id, lines))


def _read_lines(cluster: Cluster) -> Iterator[tuple[float, str, str, str]]:
    """When, which relay, the queue id if the line has one, and the text."""
    for relay, path in cluster.logs().items():
        for line in LogReader(relay, path).read():
            queue_id, event = str(line.get("queue_id", "")), str(line.get("event"))
            if queue_id or event.startswith(OF_ALL):
                at = datetime.fromisoformat(line["timestamp"]).timestamp()
                rest = {key: value for key, value in line.items() if key not in ("timestamp", "event", "level")}
                yield at, relay, queue_id, f"{event} {rest}"


def _tell(cluster: Cluster, message_id: str, lines: list[tuple[float, str, str, str]]) -> Iterator[str]:
    arrivals = [arrival for arrival in cluster.arrivals() if arrival.message_id == message_id]
    ids = {arrival.entered.rpartition(" ")[2] for arrival in arrivals}
    first, last = min(item.at for item in arrivals) - AROUND_S, max(item.at for item in arrivals) + AROUND_S
    story = [(item.at, item.host, "", f"got it from {item.relay}, entered as {item.entered}") for item in arrivals]
    story += [line for line in lines if line[2] in ids or (not line[2] and first < line[0] < last)]
    yield f"{message_id} arrived {len(arrivals)} times:"
    for at, who, _, text in sorted(story):
        yield f"  {at - first - AROUND_S:+8.2f} s  {who}: {text}"
