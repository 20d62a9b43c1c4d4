"""In a pod, names are found as by other programs, but no wildcard in a search domain of the machine captures one."""

import os
import socket
from pathlib import Path

import pytest

from gossip import search_list
from gossip.search_list import SearchList, parse_search_list, qualify_address

POD = "mail.svc.cluster.local svc.cluster.local cluster.local"
INSIDE = ("mail.svc.cluster.local.", "svc.cluster.local.", "cluster.local.")
FAILS = "SERVFAIL or REFUSED"
WILDCARD = {"*.corp.example.": "192.0.2.80"}


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        (f"search {POD} corp.example\noptions ndots:5\n", SearchList(INSIDE, ("corp.example.",), 5)),
        (
            "search a.example\nsearch mycluster svc.Cluster. . cluster\n",
            SearchList(("svc.cluster.", "cluster."), ("mycluster.",), 1),
        ),
        (f"search {POD}\n", None),
        ("search home.example office.example\n", None),
        ("", None),
    ],
)
def test_only_a_pod_with_further_domains_needs_a_search_of_its_own(text: str, expected: SearchList | None) -> None:
    assert parse_search_list(text) == expected


@pytest.fixture
def zone(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> dict[str, str]:
    """Make this process a pod, and return the names that its DNS knows. A name that is not absolute is not searched."""
    names: dict[str, str] = {}
    real = socket.getaddrinfo

    def system(host, port, family=0, type=0, proto=0, flags=0):
        if flags & socket.AI_NUMERICHOST or host[0].isdigit():
            return real(host, port, family, type, proto, socket.AI_NUMERICHOST)
        wild = (address for name, address in names.items() if name[0] == "*" and host.endswith(name[1:]))
        answer = names.get(host) or next(wild, "")
        if answer in ("", FAILS):
            raise socket.gaierror(socket.EAI_AGAIN if answer else socket.EAI_NONAME, "no address")
        return real(answer, port, family, type, proto, socket.AI_NUMERICHOST)

    (tmp_path / "resolv.conf").write_text(f"search {POD} corp.example\noptions ndots:5\n")
    (tmp_path / "hosts").write_text("192.0.2.7 Alias.example.net  # relay.example.net\n")
    monkeypatch.setattr(search_list, "RESOLV_CONF", tmp_path / "resolv.conf")
    monkeypatch.setattr(search_list, "HOSTS", tmp_path / "hosts")
    monkeypatch.delenv("LOCALDOMAIN", raising=False)
    monkeypatch.delenv("RES_OPTIONS", raising=False)
    monkeypatch.setattr(socket, "getaddrinfo", system)
    search_list.install_pod_resolver()
    return names


@pytest.mark.parametrize(
    ("host", "names", "address"),
    [
        ("relay.example.net", WILDCARD | {"relay.example.net.": "192.0.2.1"}, "192.0.2.1"),
        ("relay.email", {"relay.email.svc.cluster.local.": "192.0.2.1", "relay.email.": "192.0.2.2"}, "192.0.2.1"),
        ("b.peers.mail.svc", WILDCARD | {"b.peers.mail.svc.cluster.local.": "192.0.2.1"}, "192.0.2.1"),
        ("relay.example.net", {"*.cluster.local.": FAILS, "relay.example.net.": "192.0.2.1"}, "192.0.2.1"),
        ("relay.dmz", {"relay.dmz.": FAILS, "relay.dmz.corp.example.": "192.0.2.1"}, "192.0.2.1"),
        ("relay.dmz", WILDCARD | {"relay.dmz.corp.example.": "192.0.2.1"}, "192.0.2.1"),
        ("a.b.c.d.e.example", {"*.cluster.local.": "192.0.2.2", "a.b.c.d.e.example.": "192.0.2.1"}, "192.0.2.1"),
        ("mailrelay", {"mailrelay": "192.0.2.1", "mailrelay.": FAILS}, "192.0.2.1"),
        ("alias.example.net", {"alias.example.net": "192.0.2.7", "alias.example.net.": "192.0.2.2"}, "192.0.2.7"),
        ("relay.email.", {"*.cluster.local.": "192.0.2.2", "relay.email.": "192.0.2.1"}, "192.0.2.1"),
        ("192.0.2.1", WILDCARD, "192.0.2.1"),
    ],
)
def test_a_name_leads_to_its_host(zone: dict[str, str], host: str, names: dict[str, str], address: str) -> None:
    zone |= names
    assert [found[4] for found in socket.getaddrinfo(host, 25, type=socket.SOCK_STREAM)] == [(address, 25)]


@pytest.mark.parametrize(
    ("names", "code"),
    [
        ({"relay.example.net.": FAILS}, socket.EAI_AGAIN),
        ({"*.cluster.local.": FAILS}, socket.EAI_AGAIN),
        ({f"{search_list.UNUSED_LABEL}.example.net.corp.example.": FAILS}, socket.EAI_AGAIN),
        ({}, socket.EAI_NONAME),
    ],
)
def test_a_wildcard_does_not_stand_in_for_a_host(zone: dict[str, str], names: dict[str, str], code: int) -> None:
    zone |= WILDCARD | names
    with pytest.raises(socket.gaierror) as raised:
        socket.getaddrinfo("relay.example.net", 25)
    assert raised.value.errno == code


@pytest.mark.parametrize(
    ("address", "given"),
    [
        ("b.peers.mail.svc:7946", "b.peers.mail.svc.cluster.local.:7946"),
        ("gone.example.net:7946", "gone.example.net.:7946"),
        ("mx2:7946", "mx2:7946"),
        ("192.0.2.1:7946", "192.0.2.1:7946"),
        ("[::ffff:192.0.2.1]:7946", "[::ffff:192.0.2.1]:7946"),
    ],
)
async def test_grpc_gets_a_name_that_no_wildcard_captures(zone: dict[str, str], address: str, given: str) -> None:
    zone |= WILDCARD | {"b.peers.mail.svc.cluster.local.": "192.0.2.1"}
    assert await qualify_address(address) == given


@pytest.mark.usefixtures("zone")
def test_other_resolvers_and_programs_keep_the_search_list_of_the_pod() -> None:
    assert "LOCALDOMAIN" not in os.environ
