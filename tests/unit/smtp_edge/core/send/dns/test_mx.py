"""MX hosts: the table at the head of `smtp_edge.core.send.dns.mx`, the order, and the answers of a DNS server."""

import random
from ipaddress import ip_network
from pathlib import Path

import pytest

from smtp_edge.base.dns.answer import LookupFailed
from smtp_edge.config.settings import DnsSettings, MxSettings
from smtp_edge.core.send.dns.mx import HOSTS_MAX, NoExchanger, find_exchangers, order_exchangers, parse_literal
from smtp_edge.core.send.dns.own_ipv6 import READ_AGAIN_S, OwnIpv6
from smtp_edge.core.send.dns.resolver import Resolver, interleave
from tests.support.parts.clients import ANYWHERE
from tests.support.servers.names import BARE_NXDOMAIN, NXDOMAIN, SERVFAIL, SILENT, Table, names

RNG = random.Random(1)
LOCAL_IPV6 = """\
fe8000000000000000fc00fffe000001 04 40 20 80     eth0
00000000000000000000000000000001 01 80 10 80       lo
"""
GLOBAL_IPV6 = "20010db8000000000000000000000002 04 40 00 82     eth0\n"


@pytest.fixture
def own_addresses(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest) -> Path:
    """Return the file that lists the IPv6 addresses of the machine. Without a parameter, it has a global one."""
    path = tmp_path / "if_inet6"
    path.write_text(getattr(request, "param", LOCAL_IPV6 + GLOBAL_IPV6))
    monkeypatch.setattr("smtp_edge.core.send.dns.own_ipv6.ADDRESSES", path)
    return path


@pytest.mark.rfc("5321 5.1a")
def test_preference_decides() -> None:
    assert order_exchangers([(20, "b."), (10, "A.")], "example.org", RNG) == ["a", "b"]


@pytest.mark.rfc("5321 5.1b")
def test_equal_preferences_are_shuffled() -> None:
    records = [(10, "a."), (10, "b."), (10, "c."), (20, "d.")]
    orders = {tuple(order_exchangers(records, "x", random.Random(seed))) for seed in range(50)}
    assert len(orders) == 6
    assert all(order[-1] == "d" for order in orders)


def test_a_host_that_is_named_twice_is_tried_once_at_its_best_preference() -> None:
    assert order_exchangers([(30, "a."), (10, "a."), (20, "b.")], "x", RNG) == ["a", "b"]


@pytest.mark.rfc("5321 5.1c")
def test_no_record_means_the_domain_itself() -> None:
    assert order_exchangers([], "example.org", RNG) == ["example.org"]


def test_the_number_tried_is_bounded() -> None:
    assert len(order_exchangers([(n, f"h{n}.") for n in range(100)], "x", RNG)) == HOSTS_MAX


@pytest.mark.parametrize(
    ("records", "own", "left"),
    [
        ([(10, "a."), (20, "me."), (30, "c.")], "me", ["a"]),
        ([(10, "a."), (20, "me."), (20, "b.")], "me", ["a"]),  # of its own preference, too
        ([(10, "me."), (20, "b.")], "me", "5.4.6"),
        ([], "example.org", "5.4.6"),
        ([(0, ".")], "me", "5.1.10"),
        ([(0, "."), (10, "a.")], "me", ["a"]),  # no null MX beside others (RFC 7505 section 3)
        ([(10, "a b."), (10, "\\027x."), (20, "ok.")], "me", ["ok"]),
        ([(10, "-\\000.")], "me", "5.4.4"),
    ],
)
@pytest.mark.rfc("5321 5.1e", "7505 3")
def test_own_names_null_mx_and_impossible_names(
    records: list[tuple[int, str]], own: str, left: list[str] | str
) -> None:
    if isinstance(left, list):
        assert order_exchangers(records, "example.org", RNG, own_names={own}) == left
        return
    with pytest.raises(NoExchanger) as caught:
        order_exchangers(records, "example.org", RNG, own_names={own})
    assert caught.value.reply is not None
    assert (caught.value.reply.code // 100, caught.value.reply.status) == (5, left)


@pytest.mark.parametrize(
    ("literal", "address"),
    [("[192.0.2.1]", "192.0.2.1"), ("[IPv6:2001:DB8::1]", "2001:db8::1"), ("[2001:db8::1]", None), ("[x]", None)],
)
def test_address_literals(literal: str, address: str | None) -> None:
    if address is not None:
        assert parse_literal(literal) == address
        return
    with pytest.raises(NoExchanger) as caught:
        parse_literal(literal)
    assert caught.value.reply is not None
    assert caught.value.reply.status == "5.1.2"


RECORDS = {
    "good.test MX": ["10 a.test.", "20 b.test."],
    "null.test MX": ["0 ."],
    "bare.test A": ["192.0.2.1"],
    "gone.test": NXDOMAIN,
    "doubtful.test": BARE_NXDOMAIN,
    "broken.test": SERVFAIL,
    "silent.test": SILENT,
    "alias.test CNAME": ["good.test."],
    "lost.test CNAME": ["gone.test."],
    "xn--bcher-kva.test MX": ["10 a.test."],
}


@pytest.mark.parametrize(
    ("domain", "expected"),
    [
        ("good.test", ["a.test", "b.test"]),
        ("alias.test", ["a.test", "b.test"]),
        ("bare.test", ["bare.test"]),
        ("b\xfccher.test", ["a.test"]),
        ("[192.0.2.1]", ["192.0.2.1"]),
        ("null.test", "5.1.10"),
        ("gone.test", "5.1.2"),
        ("lost.test", "5.1.2"),
        ("doubtful.test", ""),
        ("broken.test", ""),
        ("silent.test", ""),
        ("a..test", ""),
    ],
)
@pytest.mark.rfc("5321 5.1f", "6531 3.2b", "7505 3")
async def test_dns_answers_give_exchangers_or_a_status(domain: str, expected: list[str] | str) -> None:
    async with names(Table(RECORDS)) as resolver:
        if isinstance(expected, list):
            assert list((await find_exchangers(domain, resolver, RNG)).hosts) == expected
            return
        with pytest.raises(NoExchanger) as caught:
            await find_exchangers(domain, resolver, RNG)
        assert (caught.value.reply.status if caught.value.reply else "") == expected
        assert str(caught.value)


async def test_a_bare_nxdomain_is_trusted_only_from_a_resolver_that_knows_the_root() -> None:
    async with names(Table({**RECORDS, ". NS": ["a.root-servers.net."]})) as resolver:
        assert (await resolver.lookup("doubtful.test", "MX")).certain
    async with names(Table(RECORDS)) as resolver:
        with pytest.raises(LookupFailed, match="does not know the root"):
            await resolver.lookup("doubtful.test", "MX")
        with pytest.raises(LookupFailed, match="does not know the root"):
            await resolver.addresses("doubtful.test")


@pytest.mark.rfc("7672 2.1.1")
async def test_an_answer_is_secure_only_from_a_trusted_resolver() -> None:
    table = Table(RECORDS, secure={"good.test"})
    async with names(table) as resolver:
        assert (await resolver.lookup("good.test", "MX")).secure
        assert not (await resolver.lookup("bare.test", "A")).secure
    async with names(table, trust_ad=False) as resolver:
        assert not (await resolver.lookup("good.test", "MX")).secure


async def test_answers_are_remembered_as_long_as_they_say() -> None:
    table = Table(RECORDS)
    async with names(table) as resolver:
        for _ in range(3):
            await resolver.lookup("good.test", "MX")
            await resolver.lookup("gone.test", "MX")
        assert sorted(table.asked) == ["gone.test MX", "good.test MX"]


@pytest.mark.usefixtures("own_addresses")
async def test_addresses_of_both_families_in_turn_and_never_those_that_are_refused() -> None:
    table = Table(
        {
            "host.test A": ["192.0.2.1", "192.0.2.2", "127.0.0.1"],
            "host.test AAAA": ["2001:db8::1", "::ffff:127.0.0.1"],
            "half.test A": ["192.0.2.3"],
            "half.test AAAA": SERVFAIL,
            "local.test A": ["127.0.0.1"],
            "broken.test": SERVFAIL,
        }
    )
    async with names(table) as plain:
        resolver = Resolver(plain._settings, MxSettings(refuse_networks=(ip_network("127.0.0.0/8"),)), random.Random(1))
        found = await resolver.addresses("host.test")
        assert found.addresses[0] == "2001:db8::1"
        assert sorted(found.addresses[1:]) == ["192.0.2.1", "192.0.2.2"]
        assert found.refused == 2
        assert (await resolver.addresses("half.test")).addresses == ("192.0.2.3",)
        assert (await resolver.addresses("local.test")).addresses == ()
        with pytest.raises(LookupFailed):
            await resolver.addresses("broken.test")
        with pytest.raises(NoExchanger):
            await find_exchangers("[127.0.0.1]", resolver, RNG)


@pytest.mark.parametrize(
    ("ipv4", "ipv6", "found", "asked"),
    [
        pytest.param(["192.0.2.1"], ["2001:db8::1"], ("192.0.2.1",), ["A"], id="both"),
        pytest.param([], ["2001:db8::1"], ("2001:db8::1",), ["A", "AAAA"], id="only IPv6"),
        pytest.param(["127.0.0.1"], ["2001:db8::1"], ("2001:db8::1",), ["A", "AAAA"], id="IPv4 is refused"),
        pytest.param([], [], (), ["A", "AAAA"], id="neither"),
    ],
)
@pytest.mark.parametrize("own_addresses", [LOCAL_IPV6], ids=["without IPv6"], indirect=True)
@pytest.mark.usefixtures("own_addresses")
async def test_a_machine_without_ipv6_asks_for_aaaa_only_if_it_has_nothing_else_to_try(
    ipv4: list[str], ipv6: list[str], found: tuple[str, ...], asked: list[str]
) -> None:
    table = Table({"host.test A": ipv4, "host.test AAAA": ipv6})
    async with names(table) as plain:
        assert (await Resolver(plain._settings, MxSettings()).addresses("host.test")).addresses == found
    assert table.asked == [f"host.test {kind}" for kind in asked]


@pytest.mark.parametrize("own_addresses", [LOCAL_IPV6, GLOBAL_IPV6], ids=["without IPv6", "with IPv6"], indirect=True)
@pytest.mark.usefixtures("own_addresses")
@pytest.mark.parametrize("ipv4", [[], ["127.0.0.1"]], ids=["no A", "A is refused"])
async def test_a_host_whose_ipv6_address_is_unknown_is_a_reason_to_wait(ipv4: list[str]) -> None:
    async with names(Table({"host.test A": ipv4, "host.test AAAA": SERVFAIL})) as plain:
        with pytest.raises(LookupFailed):
            await Resolver(plain._settings, MxSettings()).addresses("host.test")


def test_a_new_ipv6_address_is_noticed(own_addresses: Path) -> None:
    own_addresses.write_text(LOCAL_IPV6)
    ipv6 = OwnIpv6()
    assert not ipv6.is_configured(0)
    own_addresses.write_text(LOCAL_IPV6 + GLOBAL_IPV6)
    assert ipv6.is_configured(READ_AGAIN_S)


def test_a_missing_list_of_addresses_means_no_ipv6_only_if_linux_shows_its_other_files(own_addresses: Path) -> None:
    own_addresses.unlink()
    assert OwnIpv6().is_configured(0)
    own_addresses.with_name("route").touch()
    assert not OwnIpv6().is_configured(0)


def test_families_take_turns() -> None:
    assert interleave([["6a", "6b", "6c"], ["4a"]]) == ["6a", "4a", "6b", "6c"]


@pytest.mark.rfc("5321 5.1f")
async def test_a_resolver_that_nobody_reaches_is_a_reason_to_wait() -> None:
    resolver = Resolver(DnsSettings(servers=("127.0.0.1:1",), timeout_s=0.3), ANYWHERE)
    with pytest.raises(LookupFailed):
        await resolver.lookup("good.test", "MX")


async def test_a_first_question_without_a_free_descriptor_is_a_reason_to_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    async def fail(name: str) -> None:
        raise OSError(24, "Too many open files")

    monkeypatch.setattr("smtp_edge.core.send.dns.resolver.import_late", fail)
    with pytest.raises(LookupFailed, match="DNS: Too many open files"):
        await Resolver(DnsSettings(servers=("127.0.0.1:1",)), ANYWHERE).lookup("good.test", "MX")
