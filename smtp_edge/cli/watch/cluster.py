"""The commands that show the cluster's nodes and events (`nodes`, `gossip stats`, `monitor`), and their tables."""

import os
import signal
import sys
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path

import click

from smtp_edge.admin.client.answers import CallError, UnreachableError
from smtp_edge.admin.wording import name_node, omit_events
from smtp_edge.base.monitoring.amounts import join_some
from smtp_edge.base.monitoring.copies_status import REASON_WORDS, STATE_WORDS
from smtp_edge.base.monitoring.error_text import escape_text
from smtp_edge.cli.shared.all_nodes import CALL_ONE, Caller
from smtp_edge.cli.shared.common import ADMIN, CONFIG, EXIT_NOT_DONE, EXIT_UNREACHABLE, fail, to_json_line
from smtp_edge.cli.shared.endpoints import open_client
from smtp_edge.cli.shared.tables import count_of, duration, latency, pairs, table, wrap
lazy from smtp_edge.admin.client.state import has_stopped
lazy from smtpmesh.admin.v1 import admin_pb2 as pb

ROOT_SHOWN = 8
"""How many digits of the hash of a node's gossip database are printed. That is enough to see that two hashes differ."""
NAMES_SHOWN = 3
"""The most names in one cell of the list of nodes."""
GONE_STATES = ("unreachable", "left")
"""The `sources` of a node in these states are the nodes that have lost their sessions with it."""
KIND_WIDTH = 18
"""The width of the column in which `smtpmesh monitor` prints an event's kind. The longest kind fits."""
NAME_WIDTH = 12
"""The width of the column in which `smtpmesh monitor` prints a node's name. A longer name shifts only its own line."""


@click.command()
@CALL_ONE
@click.option("--wide", is_flag=True, help="Show ids, zones, tags and addresses too.")
def nodes(caller: Caller, wide: bool) -> None:
    """List the nodes of the cluster, as this node sees them."""
    caller.show_one(lambda client: client.ListNodes(pb.ListNodesRequest()), partial(show_nodes, wide=wide))


@click.group()
def gossip() -> None:
    """Inspect gossip, by which nodes find each other."""


@gossip.command("stats")
@CALL_ONE
def gossip_stats(caller: Caller) -> None:
    """Show this node's gossip state, and its counters since the start."""
    caller.show_one(lambda client: client.GetGossipStats(pb.GetGossipStatsRequest()), show_gossip_stats)


@click.command()
@CONFIG
@ADMIN
@click.option("--json", "as_json", is_flag=True, help="Print each event as one line of JSON.")
@click.option("--kind", "kinds", multiple=True, metavar="KIND", help="Only events of this kind. Can be repeated.")
@click.option(
    "--recent", default=0, show_default=True, type=click.IntRange(0, 256), help="Show this many past events first."
)
def monitor(config: Path, admin: str | None, as_json: bool, kinds: tuple[str, ...], recent: int) -> None:
    """Watch events as they happen, until Ctrl-C.

    Events include nodes that join, fail, return or are refused, overload, and operator commands such as drains.
    """
    render = to_json_line if as_json else show_event
    try:
        with open_client(config, admin) as client, _ended_by_ctrl_c():
            for answer in client.watch_events(pb.WatchEventsRequest(kinds=kinds, recent=recent), _report_start):
                click.echo(render(answer))
    except UnreachableError as error:
        fail(str(error), EXIT_UNREACHABLE)
    except CallError as error:
        fail(str(error), EXIT_NOT_DONE)
    fail("the node has stopped", EXIT_UNREACHABLE)


@contextmanager
def _ended_by_ctrl_c() -> Iterator[None]:
    """Make Ctrl-C end the process at once, because a KeyboardInterrupt inside a gRPC callback would be lost."""

    def leave(_number: int, _frame: object) -> None:
        with suppress(RuntimeError, OSError):  # a line is being written, or the reader of a pipe has ended
            sys.stdout.flush()
        os._exit(0)

    before = signal.signal(signal.SIGINT, leave)
    try:
        yield
    finally:
        signal.signal(signal.SIGINT, before)


def _report_start(name: str) -> None:
    click.echo(f"watching {name}; press Ctrl-C to stop", err=True)


def show_nodes(answer: pb.ListNodesResponse, *, wide: bool = False) -> str:
    """Format the cluster's nodes as a table, which fits into 120 columns if the names are short.

    `wide` adds columns for ids, zones, tags and addresses.
    """
    more_head = ("id", "zone", "tags", "gossip", "mesh") if wide else ()
    gone = {node.node_id for node in answer.nodes if node.state in GONE_STATES}
    rows = [[*_build_node_row(node, answer, wide=wide), _seen_by(node, gone)] for node in answer.nodes]
    head = (
        "name", "state", "since", *more_head, "version", "database",
        "in sync", "lag", "rtt", "heard", "waiting", "seen by",
    )  # fmt: skip
    notes = [wrap(f"{node.name}: {note}") for node in answer.nodes if (note := _note(node))]
    notes += _describe_copies([node for node in answer.nodes if node.node_id not in gone])
    if notes:
        notes.append("")
    return "\n".join([table(head, rows, fit=not wide), "", *notes, f"database {answer.database_root}"])


def _describe_copies(nodes: Sequence[pb.Node]) -> list[str]:
    """Return a line for each group of nodes with the same state of copies, and one for each node's keeper."""
    groups = {words: [node.name for node in nodes if node.copies == state] for state, words in STATE_WORDS.items()}
    states = [f"{', '.join(names)}: {words}" for words, names in groups.items() if names]
    return [wrap(line) for line in (*states, *(_describe_keeper(node) for node in nodes if node.keeper))]


def _describe_keeper(node: pb.Node) -> str:
    reason = REASON_WORDS.get(node.keeper_reason, node.keeper_reason)
    return f"{node.name}: {node.keeper} keeps its copies, because {reason}"


def _build_node_row(node: pb.Node, answer: pb.ListNodesResponse, *, wide: bool) -> list[object]:
    """Return the cells of one of the nodes in an answer."""
    state = "stopped" if node.state == "left" and has_stopped(node, answer.nodes) else node.state
    row: list[object] = [node.name, state, duration(node.since_s)]
    if wide:
        row += [node.node_id, node.zone, ",".join(node.tags) or "-", node.gossip_address, node.mesh_address]
    root = answer.database_root if node.self else node.root
    in_sync = "yes" if node.in_sync else "no"
    return [
        *row,
        node.software.removeprefix("smtpmesh/") or "-",
        root[:ROOT_SHOWN] or "-",
        in_sync if node.HasField("in_sync") else "-",
        latency(node.lag_s if node.HasField("lag_s") else None),
        _round_trip(node.round_trip_s if node.HasField("round_trip_s") else None),
        "-" if node.self else duration(node.age_s),
        sum(item.count for item in omit_events(node.waiting or node.backlogs)),
    ]


def _seen_by(node: pb.Node, gone: Collection[str]) -> str:
    """Name the nodes that have a session with a node. The last reports of those that are `gone` do not count."""
    if node.node_id in gone:
        return "nobody"
    return _names([source for source in node.sources if source.node_id not in gone])


def show_gossip_stats(answer: pb.GetGossipStatsResponse) -> str:
    """Format the current gossip state and the counters since the start, with the largest counts first."""
    sent = sum(answer.frames_sent.values())
    received = sum(answer.frames_received.values())
    kinds = sorted(
        {*answer.frames_sent, *answer.frames_received}, key=lambda kind: (-answer.frames_sent.get(kind, 0), kind)
    )
    health = [
        ("delay", f"{latency(answer.own_lag_s)} of this node's own timer; timeouts for others x {answer.patience:.1f}"),
        ("damped", f"{count_of(answer.damped, 'link')} advertised as down because they keep changing"),
        ("quarantined", f"{count_of(answer.quarantined, 'node')} ignored after invalid messages"),
    ]
    state = [
        ("members", f"{answer.members}, {answer.unreachable} of them unreachable"),
        (
            "sessions",
            f"{answer.sessions} of {answer.sessions_wanted} wanted; {answer.eager_sessions} carry whole records",
        ),
        (
            "database",
            f"{count_of(answer.database_records, 'record')}, {count_of(answer.stones, 'tombstone')}",
        ),
        ("outbox", f"{count_of(answer.outbox_records, 'record')} waiting to be sent"),
        ("epoch", str(answer.epoch)),
    ]
    frames = [(kind, answer.frames_sent.get(kind, 0), answer.frames_received.get(kind, 0)) for kind in kinds]
    frames += [("all", sent, received), ("bytes", answer.bytes_sent, answer.bytes_received)]
    return "\n\n".join(
        [
            pairs(state),
            pairs(health),
            table(("frames", "sent", "received"), frames),
            _list_counts("records received", answer.records),
            _list_counts("own records published", answer.originated),
            _list_counts("events", answer.events),
        ]
    )


def show_event(answer: pb.WatchEventsResponse) -> str:
    """Format an event as one line. If earlier events were missed, a line before it says how many."""
    lost = f"({count_of(answer.lost, 'event')} missed: they were read too slowly)\n" if answer.lost else ""
    through = f"through {name_node(answer.peer)}" if answer.HasField("peer") else ""
    words = "  ".join(word for word in (answer.text, through) if word)
    line = f"{answer.at}  {answer.kind:<{KIND_WIDTH}}  {name_node(answer.node):<{NAME_WIDTH}}  {words}"
    return lost + escape_text(line.rstrip())


def _list_counts(head: str, counts: Mapping[str, int]) -> str:
    """Format named counts under a heading, with the largest first."""
    if not counts:
        return f"{head}: none"
    width = max(len(name) for name in counts)
    rows = sorted(counts.items(), key=lambda item: (-item[1], item[0]))
    return "\n".join([head, *(f"  {name:<{width}}  {count}" for name, count in rows)])


def _round_trip(round_trip_s: float | None) -> str:
    """Format a round-trip time. Short times get a decimal, because they are often less than a millisecond."""
    return (
        f"{round_trip_s * 1000:.1f} ms" if round_trip_s is not None and round_trip_s < 0.01 else latency(round_trip_s)
    )


def _note(node: pb.Node) -> str:
    """Return a remark on anything unusual about a node, for the list of nodes, or an empty string if there is none."""
    conditions = {
        "two machines use its key": bool(node.duplicate_reporters),
        f"lost by {_names(node.sources)}": node.state == "unreachable" and bool(node.sources),
        "draining": node.draining,
        "overloaded": node.overloaded,
        "no transit": node.no_transit,
        "routes differ": node.routes_differ,
        "sinks differ": node.sinks_differ,
    }
    words = [text for text, applies in conditions.items() if applies]
    if node.heirs:
        words.append(
            f"its mail was taken over by {', '.join(f'{item.node_name} ({item.messages})' for item in node.heirs)}"
        )
    if node.keeps_copies:
        words.append("has copies of the mail here")
    if node.copied_here:
        words.append("copies of its mail are here")
    if node.reason:
        words.append(f"its session ended: {node.reason}")
    return ", ".join(words)


def _names(nodes: Sequence[pb.NodeName]) -> str:
    """Format the names of up to `NAMES_SHOWN` nodes, and the number of the remaining ones."""
    return join_some([name_node(node) for node in nodes], NAMES_SHOWN) or "-"
