"""Policies of routes: what they leave out before ranks are computed, and what they say of it."""

import random
from collections.abc import Sequence
from dataclasses import replace

import pytest

from gossip.linkstate import LinkState, LinkStatus, NodeId, NodeInfo, NodeRecord, Snapshot, TlsLevel, Version
from router.decision import CandidateVerdict, ExitHop, Hop, RouteQuery
from router.engine import RoutingEngine
from router.explain.whatif import Hypothesis
from router.policy import DestinationClass, PolicyRefusal, RoutePolicy, RouteRule, RouteTable
from router.settings import RouterSettings
from router.terms import NO_TERMS, Terms
from tests.support.simulation.example_meshes import CLASS, fail, host, link, node_id, peer

EU, US = Terms(("eu",)), Terms(("us",))
MIB = 1024 * 1024


def build(
    policy: RoutePolicy, *, tags: Sequence[str] = (), via: Sequence[str] = (), reserve: float = 0, **exits: Terms
) -> RoutingEngine:
    """Relay 1 with these own exits; the route names all of them, or `via`."""
    names = tuple(via or exits)
    rule = RouteRule(CLASS, ("*",), names, policy, tuple(exits.get(name, NO_TERMS) for name in names))
    return RoutingEngine(
        node_id=node_id(1),
        node_name="r1",
        table=RouteTable([rule]),
        exits=[ExitHop(host(name), name, terms=replace(terms, reserve=reserve)) for name, terms in exits.items()],
        settings=RouterSettings(),
        rng=random.Random(1),
        now=0.0,
        tags=tags,
    )


def relay(number: int, exit_name: str = "", terms: Terms = NO_TERMS, tags: Sequence[str] = ()) -> NodeRecord:
    """Another relay that measured an exit of the class, and links to relays 1 to 3."""
    links = [replace(link(peer(other)), latency_us=2000, samples=9) for other in (1, 2, 3)]
    if exit_name:
        to_exit = replace(link(host(exit_name)), latency_us=2000, samples=9)
        links.append(replace(to_exit, tags=terms.tags, tls=terms.tls, size_bytes_max=terms.size_bytes_max))
    info = NodeInfo(f"r{number}", "g", "m", tags=tuple(tags))
    return NodeRecord(NodeId(node_id(number)), info, tuple(links), version=Version(epoch=1, sequence=1), age_s=0.1)


def meet(engine: RoutingEngine, *others: NodeRecord) -> None:
    engine.apply(Snapshot("view", (relay(1), *others)), now=0.0)


def usable_hops(engine: RoutingEngine, class_id: str = CLASS) -> list[str]:
    """Return the hops that mail of the class may use."""
    decision = engine.dry_runs.decide(RouteQuery(class_id), now=0.0)
    view = engine.views.find(class_id, now=0.0)
    peers = [
        item.hop for item in decision.candidates if item.rank_there is not None and item.hop.id.startswith("peer:")
    ]
    return sorted(hop.id for hop in (*peers, *(own.hop for own in view.exits)))


def verdict(engine: RoutingEngine, hop: Hop, class_id: str = CLASS) -> tuple[CandidateVerdict, str]:
    candidates = engine.dry_runs.decide(RouteQuery(class_id), now=0.0).candidates
    return next((item.verdict, item.reason) for item in candidates if item.hop == hop)


# -- one term at a time ------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("policy", "terms", "expected"),
    [
        (RoutePolicy(), Terms(("eu",), TlsLevel.NONE, size_bytes_max=1), None),
        (RoutePolicy(require_tags=("eu",)), EU, None),
        (RoutePolicy(require_tags=("eu", "own")), EU, PolicyRefusal("require_tags eu own", "it lacks own")),
        (RoutePolicy(forbid_tags=("us",)), EU, None),
        (RoutePolicy(forbid_tags=("us", "eu")), EU, PolicyRefusal("forbid_tags us eu", "it has eu")),
        (RoutePolicy(tls_min=TlsLevel.ENCRYPTED), NO_TERMS, PolicyRefusal("tls_min encrypted", "it promises none")),
        (RoutePolicy(tls_min=TlsLevel.ENCRYPTED), Terms(tls=TlsLevel.VERIFIED), None),
        (
            RoutePolicy(tls_min=TlsLevel.VERIFIED),
            Terms(tls=TlsLevel.ENCRYPTED),
            PolicyRefusal("tls_min verified", "it promises encrypted"),
        ),
        (
            RoutePolicy(above_bytes=100),
            Terms(size_bytes_max=100),
            PolicyRefusal("mail over 100 bytes", "too large for its limit of 100 bytes"),
        ),
        (RoutePolicy(above_bytes=100), Terms(size_bytes_max=101), None),
        (RoutePolicy(above_bytes=100), NO_TERMS, None),
    ],
)
def test_a_policy_judges_an_exit_by_what_it_promises(
    policy: RoutePolicy, terms: Terms, expected: PolicyRefusal | None
) -> None:
    assert policy.refuse_exit(terms) == expected


@pytest.mark.parametrize(
    ("policy", "expected"),
    [
        (RoutePolicy(tls_min=TlsLevel.VERIFIED, above_bytes=9), None),
        (RoutePolicy(require_tags=("eu",)), None),
        (RoutePolicy(require_tags=("us",)), PolicyRefusal("require_tags us", "it lacks us")),
        (RoutePolicy(forbid_tags=("eu",)), PolicyRefusal("forbid_tags eu", "it has eu")),
        (RoutePolicy(transit=False), PolicyRefusal("transit no", "it is another node")),
    ],
)
def test_a_policy_judges_a_relay_by_its_tags(policy: RoutePolicy, expected: PolicyRefusal | None) -> None:
    assert policy.refuse_relay(("eu",)) == expected
    assert policy.judges_relays is (policy.require_tags + policy.forbid_tags != () or not policy.transit)


# -- before ranks ------------------------------------------------------------------------------------------------------


def test_an_exit_without_a_required_tag_is_outside_and_explain_names_the_rule() -> None:
    engine = build(RoutePolicy(require_tags=("eu",)), a=EU, b=US)
    assert usable_hops(engine) == ["host:a"]
    assert verdict(engine, host("b")) == (CandidateVerdict.POLICY, "require_tags eu: it lacks eu")


def test_mail_passes_through_no_relay_without_a_required_tag() -> None:
    engine = build(RoutePolicy(require_tags=("eu",)), via=("a",))
    meet(engine, relay(2, "a", EU, tags=("eu",)), relay(3, "a", EU, tags=("us",)))
    assert usable_hops(engine) == [peer(2).id]
    assert verdict(engine, peer(3)) == (CandidateVerdict.POLICY, "require_tags eu: it lacks eu")


def test_mail_submitted_at_an_untagged_relay_leaves_through_tagged_hops() -> None:
    engine = build(RoutePolicy(require_tags=("eu",)), tags=("us",), a=EU)
    meet(engine, relay(2, "a", EU, tags=("eu",)))
    assert usable_hops(engine) == ["host:a", peer(2).id]


def test_a_relay_whose_exits_are_all_outside_leads_nowhere() -> None:
    engine = build(RoutePolicy(forbid_tags=("us",)), a=EU)
    meet(engine, relay(2, "b", US))
    assert usable_hops(engine) == ["host:a"]
    assert verdict(engine, peer(2))[0] is CandidateVerdict.NO_PATH


def test_an_exit_of_an_older_node_promises_nothing() -> None:
    engine = build(RoutePolicy(tls_min=TlsLevel.VERIFIED), via=("a",))
    meet(engine, relay(2, "a"))
    assert usable_hops(engine) == []
    meet(engine, relay(2, "a", Terms(tls=TlsLevel.VERIFIED)))
    assert usable_hops(engine) == [peer(2).id]


def test_without_transit_mail_leaves_by_own_exits_or_waits() -> None:
    engine = build(RoutePolicy(transit=False), a=NO_TERMS)
    meet(engine, relay(2, "a"))
    assert usable_hops(engine) == ["host:a"]
    fail(engine, host("a"), now=0.0)
    decision = engine.dry_runs.decide(RouteQuery(CLASS), now=0.0)
    assert (decision.chosen, decision.rule) == (None, "policy: transit no")


def test_the_hold_names_every_rule_that_keeps_mail_from_a_way_that_is_there() -> None:
    engine = build(RoutePolicy(require_tags=("eu",), tls_min=TlsLevel.VERIFIED), a=US, b=EU)
    decision = engine.dry_runs.decide(RouteQuery(CLASS), now=0.0)
    assert decision.rule == "policy: require_tags eu, tls_min verified"


def test_the_policy_is_not_blamed_when_what_it_leaves_out_is_dead_too() -> None:
    engine = build(RoutePolicy(require_tags=("eu",)), a=EU, b=US)
    fail(engine, host("a"), now=0.0)
    assert engine.dry_runs.decide(RouteQuery(CLASS), now=0.0).rule == "policy: require_tags eu"
    fail(engine, host("b"), now=0.0)
    assert engine.dry_runs.decide(RouteQuery(CLASS), now=0.0).rule == "hold: no path"


def test_a_tag_that_another_relay_gets_opens_the_way() -> None:
    engine = build(RoutePolicy(require_tags=("eu",)), via=("a",))
    meet(engine, relay(2, "a", EU))
    assert engine.dry_runs.decide(RouteQuery(CLASS), now=0.0).rule == "policy: require_tags eu"
    meet(engine, relay(2, "a", EU, tags=("eu",)))
    assert engine.dry_runs.decide(RouteQuery(CLASS), now=0.0).chosen == peer(2)


def test_the_classes_and_terms_of_an_exit_are_advertised() -> None:
    engine = build(RoutePolicy(require_tags=("eu",)), a=Terms(("eu",), TlsLevel.VERIFIED, size_bytes_max=7 * MIB), b=US)
    advertised = {state.hop: state for state in engine.links(now=0.0)}
    assert (advertised["host:a"].classes, advertised["host:b"].classes) == ((CLASS,), ())
    assert (advertised["host:a"].tags, advertised["host:a"].tls, advertised["host:a"].size_bytes_max) == (
        ("eu",),
        TlsLevel.VERIFIED,
        7 * MIB,
    )


def test_bound_and_what_if_keep_to_the_policy() -> None:
    engine = build(RoutePolicy(require_tags=("eu",)), a=EU, b=US)
    meet(engine, relay(2, "a", EU), relay(3, "b", US, tags=("eu",)))
    explanation = engine.dry_runs.explain(RouteQuery(CLASS), now=0.0)()
    assert explanation.paths == ("r1 -> host:a",)
    (answer,) = engine.explanations.what_if(
        Hypothesis(exits_down=frozenset({host("a")})), now=0.0, load_mps=10, at=[node_id(1)]
    )()
    assert {item.hop for item in answer.now.exits} == {host("a")}
    assert answer.then.delivered_mps == 0
    assert answer.then.stranded == (node_id(1),)


def test_a_reserve_reduces_the_planned_and_the_advertised_capacity() -> None:
    whole, half = build(RoutePolicy(), a=NO_TERMS), build(RoutePolicy(), a=NO_TERMS, reserve=0.5)
    assert half.links(now=0.0)[0].capacity_mmps == pytest.approx(whole.links(now=0.0)[0].capacity_mmps / 2, abs=1)
    assert half.dry_runs.explain(RouteQuery(CLASS), now=0.0)().bound_mps == pytest.approx(
        whole.dry_runs.explain(RouteQuery(CLASS), now=0.0)().bound_mps / 2
    )
    assert half.dry_runs.decide(RouteQuery(CLASS), now=0.0).chosen == host("a")


# -- direct delivery ---------------------------------------------------------------------------------------------------


def test_a_domains_exchangers_have_the_tags_of_the_relay_that_delivers() -> None:
    engines = {}
    for tag in ("eu", "us"):
        rule = RouteRule(CLASS, ("*",), ("mx",), RoutePolicy(require_tags=("eu",)))
        engines[tag] = RoutingEngine(
            node_id=node_id(1),
            node_name="r1",
            table=RouteTable([rule]),
            exits=(),
            settings=RouterSettings(),
            rng=random.Random(1),
            now=0.0,
            tags=[tag],
        )
        direct = NodeRecord(
            NodeId(node_id(2)), NodeInfo("r2", "g", "m", direct_mx=True, tags=("eu",)), links=(), age_s=0.1
        )
        other = NodeRecord(
            NodeId(node_id(3)), NodeInfo("r3", "g", "m", direct_mx=True, tags=("us",)), links=(), age_s=0.1
        )
        engines[tag].apply(Snapshot("view", (direct, other)), now=0.0)
    assert usable_hops(engines["eu"], "mx:example.org") == ["mx:example.org", peer(2).id]
    assert usable_hops(engines["us"], "mx:example.org") == [peer(2).id]


def test_the_floor_of_a_direct_route_is_kept_by_relays_with_the_same_routes() -> None:
    table = RouteTable([RouteRule(CLASS, ("*",), ("mx",), RoutePolicy(tls_min=TlsLevel.VERIFIED))])
    engine = RoutingEngine(
        node_id=node_id(1),
        node_name="r1",
        table=table,
        exits=(),
        settings=RouterSettings(),
        rng=random.Random(1),
        now=0.0,
    )
    seen = LinkState(
        "mx:example.org",
        LinkStatus.UP,
        availability_permille=1000,
        reliability_permille=1000,
        capacity_mmps=1000,
        latency_us=10,
    )

    def node(number: int, digest: str, links: tuple[LinkState, ...] = ()) -> NodeRecord:
        info = NodeInfo(f"r{number}", "g", "m", direct_mx=True, routes_digest=digest)
        return NodeRecord(NodeId(node_id(number)), info, links, age_s=0.1)

    same, other = table.digest(), RouteTable([RouteRule(CLASS, ("*",), ("mx",))]).digest()
    nodes = (
        node(2, digest=same),
        node(3, digest=other),
        node(4, digest=same, links=(seen,)),
        node(5, digest=other, links=(seen,)),
        node(6, digest=""),
    )
    engine.apply(Snapshot("view", nodes), now=0.0)
    assert usable_hops(engine, "mx:example.org") == ["mx:example.org", peer(2).id, peer(4).id]
    engine.apply(Snapshot("later", (node(2, digest=other), node(4, digest=same, links=(seen,)))), now=1.0)
    assert usable_hops(engine, "mx:example.org") == ["mx:example.org", peer(4).id]
    engine.reconfigure([RouteRule(CLASS, ("*",), ("mx",), RoutePolicy(tls_min=TlsLevel.ENCRYPTED))], exits=(), now=2.0)
    assert usable_hops(engine, "mx:example.org") == ["mx:example.org"]


# -- sizes -------------------------------------------------------------------------------------------------------------

SMALL, LARGE = Terms(size_bytes_max=MIB), Terms(size_bytes_max=5 * MIB)


def sizes(**exits: Terms) -> RouteTable:
    return RouteTable([RouteRule("r", ("*",), tuple(exits), RoutePolicy(), tuple(exits.values()))])


def class_of(table: RouteTable, size_bytes: int) -> DestinationClass:
    found = table.classify("example.org", size_bytes)
    assert found is not None
    return found


def test_larger_mail_is_a_class_of_its_own_without_the_exits_that_are_too_small() -> None:
    table = sizes(a=SMALL, b=LARGE, c=NO_TERMS)
    assert [class_of(table, size).class_id for size in (0, MIB, MIB + 1, 5 * MIB, 5 * MIB + 1)] == [
        "r", "r", f"r>{MIB}", f"r>{MIB}", f"r>{5 * MIB}",
    ]  # fmt: skip
    assert [item.class_id for item in table.classes()] == ["r", f"r>{MIB}", f"r>{5 * MIB}"]
    assert table.size_bytes_max() == 0


def test_a_route_whose_exits_take_all_has_one_class() -> None:
    assert [item.class_id for item in sizes(a=NO_TERMS, b=NO_TERMS).classes()] == ["r"]


def test_mail_too_large_for_every_exit_gets_a_class_of_its_own() -> None:
    table = sizes(a=SMALL, b=LARGE)
    assert class_of(table, 5 * MIB + 1).too_large
    assert not class_of(table, 5 * MIB).too_large
    assert [item.class_id for item in table.classes()] == ["r", f"r>{MIB}"]
    assert table.size_bytes_max() == 5 * MIB


def test_the_limit_of_an_exit_that_the_policy_leaves_out_counts_for_nothing() -> None:
    rule = RouteRule(
        "r", ("*",), ("a", "b"), RoutePolicy(require_tags=("eu",)), (Terms(("eu",), size_bytes_max=MIB), US)
    )
    assert class_of(RouteTable([rule]), MIB + 1).too_large


def test_one_destination_without_a_limit_is_enough_to_take_large_mail() -> None:
    limited = RouteRule("r", ("a.example",), ("a",), RoutePolicy(), (SMALL,))
    assert RouteTable([limited]).size_bytes_max() == MIB
    assert RouteTable([limited, RouteRule("mx", ("*",), ("mx",))]).size_bytes_max() == 0


def test_large_mail_goes_where_it_fits_also_through_other_relays() -> None:
    engine = build(RoutePolicy(), a=SMALL, b=LARGE)
    large, huge = f"{CLASS}>{MIB}", f"{CLASS}>{5 * MIB}"
    meet(engine, relay(2, "a", SMALL))
    assert (usable_hops(engine), usable_hops(engine, large)) == (["host:a", "host:b", peer(2).id], ["host:b"])
    meet(engine, relay(2, "c"))
    assert usable_hops(engine, large) == ["host:b", peer(2).id]
    assert verdict(engine, host("a"), large) == (
        CandidateVerdict.POLICY,
        "mail over 1 MiB: too large for its limit of 1 MiB",
    )
    assert engine.views.get_class(huge).too_large
    assert not engine.views.get_class(large).too_large


def test_mail_classified_under_a_removed_size_limit_is_still_routed() -> None:
    engine = build(RoutePolicy(), a=SMALL, b=LARGE)
    assert usable_hops(engine, f"{CLASS}>{2 * MIB}") == ["host:b"]
    assert usable_hops(engine, f"{CLASS}>9999999999999999999999") == []
    assert usable_hops(engine, "gone>5") == []


def test_classes_of_a_policy_differ_in_the_digest_and_others_keep_theirs() -> None:
    plain = RouteTable([RouteRule("r", ("*",), ("a",))])
    assert plain.digest() == "8d2647775c184f0c"
    tables = [
        RouteTable([RouteRule("r", ("*",), ("a",), policy)])
        for policy in (
            RoutePolicy(require_tags=("eu",)),
            RoutePolicy(forbid_tags=("eu",)),
            RoutePolicy(tls_min=TlsLevel.VERIFIED),
            RoutePolicy(transit=False),
        )
    ]
    digests = {table.digest() for table in (plain, *tables, sizes(a=SMALL))}
    assert len(digests) == 6
