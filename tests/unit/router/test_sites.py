"""How domains are grouped into sites, take turns there, and which relay gets the mail of a blocked one."""

import random
from dataclasses import replace

import pytest

from gossip.linkstate import NodeId, NodeInfo, NodeRecord
from router.choice.direct import find_partner
from router.decision import AttemptOutcome, ExitHop, Hop, OutcomeKind, RouteQuery
from router.engine import RoutingEngine
from router.policy import ANY_WAY, RoutePolicy, RouteRule, RouteTable
from router.reading import About, Reading, Stage
from router.settings import RouterSettings
from router.sites.naming import SitePolicy, SiteRule
from router.sites.sites import DOMAIN_KEPT_S, LOOKUP_KEPT_S, Sites
from tests.support.simulation.example_meshes import pick_hop

ONE, TWO, THREE = (Hop.parse(f"mx:{name}.test") for name in ("one", "two", "three"))
RULES = (SiteRule("hoster", ("mx.hoster.test",)), SiteRule("google", ("psmtp.test",)))


def locate(*hops: Hop, policy: SitePolicy | None = None) -> Sites:
    """Return sites in which these domains share one MX host."""
    sites = Sites(RouterSettings())
    sites.configure(policy or SitePolicy())
    for hop in hops:
        sites.locate(hop, ["mx.test"], now=0.0)
    return sites


def refuse(sites: Sites, hop: Hop, message: str, about: About = About.ADDRESS, sender: str = "") -> None:
    sites.begin(hop, recipients=1, now=0.0)
    reading = Reading(about, Stage.MAIL, permanent=True)
    outcome = AttemptOutcome(
        hop, OutcomeKind.MESSAGE_REFUSED, began=0.0, message=message, reading=reading, sender=sender
    )
    sites.record(outcome, now=0.0, domain_paused=False)


@pytest.mark.parametrize(
    ("hosts", "name"),
    [
        (["aspmx.l.google.com", "aspmx2.googlemail.com"], "google"),
        (["aspmx.l.google.com", "s1.psmtp.test"], "google"),
        (["example-org.mail.protection.outlook.com"], "microsoft-365"),
        (["mx.hoster.test", "b.mx.hoster.test"], "hoster"),
        (["mx.own.test", "aspmx.l.google.com"], "aspmx.l.google.com,mx.own.test"),
        (["mx.notgoogle.com"], "mx.notgoogle.com"),
    ],
)
def test_a_site_is_a_provider_only_if_all_mx_names_are_that_providers(hosts: list[str], name: str) -> None:
    assert SitePolicy(RULES).name_site(hosts) == name


def test_only_so_many_domains_are_looked_up_at_once() -> None:
    sites = locate(policy=SitePolicy(lookups_max=2))
    assert [sites.find(hop, now=0.0) for hop in (ONE, TWO, THREE, ONE)] == [None] * 4
    assert (sites.take_lookups(), sites.take_lookups()) == ((ONE, TWO), ())
    sites.locate(TWO, hosts=[], now=0.0)
    assert sites.take_lookups() == (THREE,)


def test_a_domain_that_moves_to_other_hosts_takes_its_running_attempts_along() -> None:
    sites = locate(ONE)
    sites.begin(ONE, recipients=1, now=LOOKUP_KEPT_S)
    assert sites.take_lookups() == (ONE,)
    sites.locate(ONE, ["new.test"], now=LOOKUP_KEPT_S)
    assert {site.name: site.limiter.open_count for site in sites.all()} == {"mx.test": 0, "new.test": 1}
    sites.record_accepted(ONE, count=1, began=0.0, now=LOOKUP_KEPT_S)
    sites.on_timer(now=2 * LOOKUP_KEPT_S + DOMAIN_KEPT_S + 1)
    assert (sites.open_count, list(sites.all()), sites.get(ONE)) == (0, [], None)


def test_urgent_mail_gets_nine_turns_in_ten() -> None:
    sites = locate(ONE, TWO)
    (site,) = sites.all()
    turns = []
    for _ in range(20):
        sites.enqueue(ONE, site, urgent=False)
        sites.enqueue(TWO, site, urgent=True)
        turns.append(sites.next_turn(now=0.0))
    assert (turns[0], turns.count(ONE)) == (TWO, 2)


@pytest.mark.parametrize(
    ("second", "blocked"),
    [
        ((TWO, "m2"), True),
        ((ONE, "m2"), False),
        ((TWO, "m1"), False),
        ((TWO, "m2", About.UNKNOWN), False),
        ((TWO, "m2", About.UNKNOWN, "other@client.test"), True),
        ((TWO, "m2", About.SENDER), False),
    ],
)
def test_a_site_blocks_only_if_no_one_message_domain_or_sender_explains_it(second: tuple, blocked: bool) -> None:
    sites = locate(ONE, TWO)
    refuse(sites, ONE, "m1")
    refuse(sites, *second)
    assert sites.is_blocked(ONE, now=1.0) is blocked
    sites.configure(SitePolicy())
    assert not sites.list_blocked()


def node(name: str, machine: str, **changes: object) -> NodeRecord:
    info = NodeInfo(name, gossip_address="", mesh_address=f"{machine}:7925", direct_mx=True)
    return NodeRecord(NodeId(name), replace(info, **changes))  # type: ignore[arg-type]


def test_the_partner_is_the_next_relay_that_delivers_directly_from_another_address() -> None:
    nodes = [
        node("a", "10.0.0.1"),
        node("b", "10.0.0.1"),
        node("c", "10.0.0.2", direct_mx=False),
        node("d", "10.0.0.3", draining=True),
        node("e", "10.0.0.4", mx_sources=("192.0.2.1",), tags=("us",)),
        node("f", "10.0.0.5", mx_sources=("192.0.2.1",)),
    ]
    assert [find_partner(name, nodes, ANY_WAY) for name in "abcef"] == ["e", "e", "", "a", "a"]
    assert find_partner("a", nodes, RoutePolicy(forbid_tags=("us",))) == "f"
    assert find_partner("a", nodes[:4], ANY_WAY) == ""


@pytest.mark.parametrize("reloaded", [False, True])
@pytest.mark.parametrize(("kind", "chosen"), [(OutcomeKind.CONNECT_FAILED, "host:spare"), (OutcomeKind.TLS_FAILED, "")])
def test_a_fallback_host_does_not_bypass_a_tls_policy(kind: OutcomeKind, chosen: str, reloaded: bool) -> None:
    engine = RoutingEngine(
        node_id="a",
        node_name="a",
        table=RouteTable([RouteRule("out", ("*",), ("mx", "spare"))]),
        exits=[ExitHop(Hop.parse("host:spare"), "spare")],
        settings=RouterSettings(),
        rng=random.Random(1),
        now=0.0,
    )
    assert pick_hop(engine, RouteQuery(ONE.id), now=0.0) == ONE
    for number in range(6):
        engine.begin(ONE, ONE.id, now=0.0)
        engine.record(AttemptOutcome(ONE, kind, began=0.0, message=str(number)), ONE.id, now=0.0)
    if reloaded:
        engine.sites.configure(SitePolicy(lookups_max=0))
    for query in (RouteQuery(ONE.id), RouteQuery(ONE.id, avoid=(ONE,))):
        hop = pick_hop(engine, query, now=0.0)
        assert (hop.id if hop else "") == chosen
