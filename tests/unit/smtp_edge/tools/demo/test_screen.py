"""Lines of the story."""

import io

from smtp_edge.tools.demo.screen import DemoSnapshot, PlainScreen, build_table, describe_moment, describe_routes
from smtpmesh.admin.v1.admin_pb2 import NextHop, RouteEntry

HOP = NextHop(
    hop="host:c",
    label="c",
    state="up",
    verdict="chosen",
    share=1,
    capacity_mps=80.0,
    capacity_proven=True,
    latency_s=0.052,
    window=8,
    inflight=5,
)
DOWN = NextHop(hop="host:a", label="a", state="down", verdict="edge-down", capacity_mps=20.0, window=4)
VIEW = RouteEntry(backlog=3, next_hops=(HOP, DOWN))
MOMENT = DemoSnapshot(
    elapsed_s=6.0,
    offered_mps=110.0,
    accepted=612,
    delivered=590,
    recent_shares={"smart host A": 0.14, "smart host C": 0.86},
    recent_mps=108.4,
    relays={"node A": VIEW, "node B": None},
)


def test_a_moment_is_one_line() -> None:
    assert describe_moment(MOMENT) == (
        "  6.0 s  offered 110/s  accepted   612  delivered   590 (108/s)  shares A 14% C 86%         waiting A 3 B -"
    )


def test_a_routing_table_in_plain_text() -> None:
    assert describe_routes("node A", VIEW) == [
        "    routing table of node A (smtpmesh routes): 3 waiting",
        "    next hop  kind  verdict    state  share  capacity  latency  in use",
        "    c         host  chosen     up     100%   80.0/s    52 ms    5/8",
        "    a         host  edge-down  down   -      -         -        0/4",
        "    edge-down: is down, hangs, or refuses sessions",
        "    a capacity is what one node gets from a next hop; the other nodes have links of their own",
    ]


def test_the_live_table_has_a_row_for_each_hop_and_for_a_silent_node() -> None:
    assert build_table(MOMENT).row_count == 3


def test_plain_output_has_no_control_characters() -> None:
    out = io.StringIO()
    screen = PlainScreen(out)
    screen.say("hello")
    screen.show(MOMENT)
    screen.close()
    assert all(character.isprintable() or character == "\n" for character in out.getvalue())
