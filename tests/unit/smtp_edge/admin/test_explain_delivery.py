"""Why a message waits."""

from dataclasses import replace

from router.decision import CandidateVerdict, HopState, RouteQuery
from smtp_edge.admin.responses.explain_delivery import NEEDS, describe_need
from tests.support.simulation.example_meshes import CLASS, build_engine, refuse


def test_each_verdict_says_what_the_hop_would_need() -> None:
    assert set(NEEDS) == set(CandidateVerdict)
    assert [verdict for verdict, need in NEEDS.items() if not need] == [CandidateVerdict.CHOSEN]


def test_a_held_host_needs_to_take_mail_again_also_while_it_is_due_to_be_tested() -> None:
    engine = build_engine(1)
    refuse(engine, "a")
    need = f"to take such mail again: refuses mail of route {CLASS} for 1 s: 550 no (about account)"
    for verdict in (CandidateVerdict.REFUSING, CandidateVerdict.CHOSEN):
        (candidate,) = engine.dry_runs.decide(RouteQuery(CLASS), 1.0).candidates
        assert (candidate.verdict, describe_need(candidate).need) == (verdict, need)
        engine.on_timer(1.0)


def test_a_dead_host_needs_to_answer_also_while_its_probe_takes_the_only_slot() -> None:
    (candidate,) = build_engine(1).dry_runs.decide(RouteQuery(CLASS), 1.0).candidates
    probed = replace(candidate, verdict=CandidateVerdict.NO_SLOT, state=HopState.DOWN, reason="")
    assert describe_need(probed).need == "to answer the next probe"


def test_a_host_that_refuses_mail_stays_in_its_tier() -> None:
    engine = build_engine(1)
    refuse(engine, "a")
    (candidate,) = engine.dry_runs.decide(RouteQuery(CLASS), 1.0).candidates
    assert (candidate.verdict, candidate.tier) == (CandidateVerdict.REFUSING, 1)
