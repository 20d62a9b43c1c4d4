"""A cluster as backup MX: no member sends mail to another's listener, or to a host that is worse than a member."""

import pytest

from gossip.linkstate import NodeId, NodeInfo, NodeRecord, Snapshot
from smtp_edge.config.settings import Settings
from smtp_edge.config.values.section import parse_section
from smtp_edge.core.send.dns.own_hosts import OwnHosts, collect_own_hosts, list_receiving
from tests.unit.smtp_edge.core.send.jobs import codes
from tests.unit.smtp_edge.core.send.mx_lab import bodies, lab
from tests.unit.smtp_edge.core.send.servers import Script, smtp_servers

ADDRESSES = {"primary.test A": ["127.0.0.1"], "member.test A": ["127.0.0.2"], "foreign.test A": ["127.0.0.3"]}
BUSY = "421 4.3.2 shutting down"


def with_member(*receives_at: str, routes: str = "same", mesh: str = "127.0.0.1:7925") -> OwnHosts:
    """Return the own hosts of a cluster that has one other member."""
    own = NodeInfo("us", "", "", routes_digest="same")
    other = NodeInfo("member", "", mesh, routes_digest=routes, receives_at=receives_at)
    return collect_own_hosts(
        Snapshot("", (NodeRecord(NodeId("us"), own), NodeRecord(NodeId("member"), other))), NodeId("us")
    )


def zone(member: int, foreign: int) -> dict[str, list[str]]:
    return {"example.test MX": ["10 primary.test.", f"{member} member.test.", f"{foreign} foreign.test."], **ADDRESSES}


@pytest.mark.parametrize("place", ["member.test", "127.0.0.2:PORT", "127.0.0.2:0"])
@pytest.mark.parametrize(("foreign", "expected"), [(15, [0, 0, 1]), (20, [0, 0, 0]), (30, [0, 0, 0])])
async def test_only_hosts_that_are_preferred_to_every_member_get_mail(
    place: str, foreign: int, expected: list[int]
) -> None:
    async with smtp_servers(Script(greeting=BUSY), Script(), Script()) as servers:
        own = with_member(place.replace("PORT", str(servers[0].port)), routes="other")
        async with lab(zone(20, foreign), servers[0].port, own_hosts=own) as made:
            result = await made.send()
        assert (bodies(servers), servers[1].seen.connections) == (expected, 0)
        assert codes(result) == [250] * sum(expected)


@pytest.mark.parametrize("place", ["member.test", "127.0.0.2:0"])
@pytest.mark.parametrize(("routes", "code"), [("same", 554), ("other", 250)])
async def test_mail_for_a_member_as_the_best_host_loops_unless_it_has_other_routes(
    place: str, routes: str, code: int
) -> None:
    async with (
        smtp_servers(Script(), Script(greeting="220 member.test")) as servers,
        lab(zone(5, 30), servers[0].port, own_hosts=with_member(place, routes=routes)) as made,
    ):
        assert codes(await made.send()) == [code]
        assert servers[0].seen.connections == 0


async def test_a_member_under_an_unknown_name_and_address_is_known_by_its_greeting() -> None:
    async with (
        smtp_servers(Script(greeting=BUSY), Script(greeting="220 B.Cluster.test ESMTP")) as servers,
        lab(zone(20, 30), servers[0].port, own_hosts=with_member("b.cluster.test")) as made,
    ):
        assert codes(await made.send()) == []
        assert servers[1].seen.said("MAIL") == []


def test_another_port_and_the_loopback_address_of_another_machine_are_not_ours() -> None:
    own = with_member("127.0.0.1:25", "192.0.2.2:2525", mesh="192.0.2.2:7925").every
    assert not own.includes("mx.test", ["127.0.0.1", "192.0.2.2"], 25)
    assert own.includes("mx.test", ["192.0.2.2"], 2525)


def test_a_node_advertises_its_names_and_the_addresses_of_its_listeners() -> None:
    sections = {
        "node": {"name": "n"},
        "mesh": {"listen": "192.0.2.1:7925"},
        "listener": [{"listen": "0.0.0.0:25"}, {"listen": "[2001:DB8:0::1]:587"}],
        "mx": {"own_names": ["Backup.Example.org.", "198.51.100.1"]},
    }
    assert list_receiving(parse_section(Settings, sections), "mx1.example.org") == (
        "mx1.example.org",
        "backup.example.org",
        "198.51.100.1:0",
        "192.0.2.1:25",
        "[2001:db8::1]:587",
    )
