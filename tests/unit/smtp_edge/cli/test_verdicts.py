"""The routing table and its legend."""

from router.decision import CandidateVerdict
from smtp_edge.admin.hop_table import VERDICTS
from smtp_edge.cli.watch.routing import show_routes
from smtpmesh.admin.v1 import admin_pb2 as pb


def test_every_verdict_but_chosen_has_an_explanation() -> None:
    assert {*VERDICTS, "chosen"} == {*CandidateVerdict, "on-trial"}


def test_only_the_verdicts_in_the_table_are_explained() -> None:
    answer = pb.GetRoutesResponse()
    answer.routes.add(class_id="default").next_hops.add(hop="peer:b", verdict="no-gain", capacity_proven=True)
    assert show_routes(answer).endswith("\n\nno-gain: is a node through which mail would not leave the cluster sooner")


def test_the_wide_table_has_the_room() -> None:
    answer = pb.GetRoutesResponse(node_name="mx1", database_root="12ab")
    answer.routes.add(class_id="default").next_hops.add(hop="peer:b", label="b", verdict="outranked", gain=7)
    title, _, _, head, row = show_routes(answer, wide=True).splitlines()[:5]
    assert (title, head.split()[-2], row.split()[-1]) == ("routing table of mx1, database 12ab", "room", "7")


def test_the_table_has_a_column_for_the_tier_only_if_there_are_several() -> None:
    answer = pb.GetRoutesResponse()
    route = answer.routes.add(class_id="default")
    route.next_hops.add(hop="host:a", label="a", verdict="chosen")
    of_an_earlier_release = show_routes(answer)
    route.next_hops[0].tier, route.overflow_after_s = 1, 3
    route.tiers.add(exits=["host:a"], state="first")
    assert show_routes(answer) == of_an_earlier_release
    route.tiers.add(cost=10, exits=["host:b"], state="standby")
    tiers, overflow, head, row = show_routes(answer).splitlines()[3:7]
    assert (tiers[:6], overflow[:14], head.split()[3], row.split()[2]) == ("tier 1", "mail overflows", "tier", "1")
