"""A listener takes its networks and relay domains, and the lists of its access rules, from Postfix's tables."""

from unittest.mock import AsyncMock

import pytest

from smtp_edge.base.tables.match_list import MatchList
from smtp_edge.base.tables.table import LookupFailed
from smtp_edge.config.checks import listeners as listener_checks
from smtp_edge.config.sections.listeners import AccessSettings, LimitsSettings, ListenerSettings
from smtp_edge.config.values.section import parse_section
from smtp_edge.core.receive.listeners.listener import SharedListenerOptions
from smtp_edge.core.receive.policy.relay_policy import RelayPolicy
from smtp_edge.setup.enrollment.inheritance import plan_inheritance
from tests.support.parts.listening import HOSTNAME, QUEUE, open_listener

ENVELOPE = b"MAIL FROM:<s@x.example>\r\n" + b"".join(
    b"RCPT TO:<a@%s.example>\r\n" % name for name in (b"ours", b"sub.ours", b"x")
)


async def ask(door):
    client = await door.client()
    client.write(ENVELOPE)
    return client, [reply[:3] for reply in await client.replies(4)][1:]


async def test_a_changed_table_of_networks_applies_to_the_next_session(tmp_path):
    (tmp_path / "nets").write_text("127.0.0.0/8 OK\n")
    settings = {"allow_networks": [f"cidr:{tmp_path}/nets"], "relay_domains": ["inline:{ours.example=OK}"]}
    async with open_listener(tmp_path, **settings) as door:
        client, codes = await ask(door)
        assert codes == ["250", "250", "250"]
        assert await client.send(b"Subject: x\r\n\r\nhello\r\n") == "250 2.0.0 Ok: queued as Q1"
        (tmp_path / "nets").write_text("192.0.2.0/24 OK\n")
        assert (await ask(door))[1] == ["250", "550", "550"]


async def test_an_exception_comes_before_its_network_and_subdomains_are_a_setting(tmp_path):
    settings = {"allow_networks": ["!127.0.0.1", "127.0.0.0/8"], "relay_domains": ["ours.example"]}
    async with open_listener(tmp_path, relay_domains_match_subdomains=True, **settings) as door:
        assert (await ask(door))[1] == ["250", "250", "550"]


@pytest.mark.parametrize("first", ["MAIL FROM:<Desk <a@x.example>>", "\tNOOP", "EHLO a", "AUTH PLAIN AGEAYg=="])
async def test_a_device_is_recognised_by_a_table_at_its_first_command(tmp_path, first):
    settings = {"syntax": "lenient", "auth_any_password": True, "legacy_networks": ["127.0.0.1"]}
    (tmp_path / "nets").write_text("127.0.0.0/8 OK\n")
    async with open_listener(tmp_path, allow_networks=[f"cidr:{tmp_path}/nets"], **settings) as door:
        client = await door.dial()
        await client.reply()
        assert (await client.say(first)).startswith("2")


async def test_a_failed_look_up_defers_the_recipient(tmp_path):
    async with open_listener(tmp_path, allow_networks=[], relay_domains=["ours.example", "fail:down"]) as door:
        assert (await ask(door))[1] == ["250", "451", "451"]


def with_rules(*rules):
    sections = tuple(parse_section(AccessSettings, {"action": "reject", **rule}) for rule in rules)
    return SharedListenerOptions(HOSTNAME, QUEUE, access=sections)


@pytest.mark.parametrize(
    ("rules", "codes"),
    [
        ([{"client": ["cidr:{ {127.0.0.0/8 x} }"]}], "550 503 503 503"),
        ([{"client": ["!127.0.0.1", "127.0.0.0/8"]}], "250 250 250 250"),
        ([{"client": ["!127.0.0.1", "127.0.0.0/8"]}, {"client": ["127.0.0.1"]}], "550 503 503 503"),
        ([{"client": ["static:x"], "action": "permit"}, {}], "250 250 250 250"),
        ([{"sender": ["regexp:{ {/^s@/ x} }"], "recipient": ["inline:{.ours.example=x}"]}], "250 250 550 250"),
        ([{"sender": ["inline:{t@=x}"], "recipient": ["static:x"]}, {"recipient": ["x.example"]}], "250 250 250 550"),
        ([{"recipient": ["x.example", "inline:{ours.example=x}"]}], "250 550 250 550"),
        ([{"recipient": ["ours.example"], "action": "permit"}, {"recipient": ["fail:down"]}], "250 250 451 451"),
    ],
)
async def test_access_rules_with_tables_apply_in_their_order(tmp_path, rules, codes):
    async with open_listener(tmp_path, with_rules(*rules)) as door:
        client = await door.client()
        client.write(ENVELOPE)
        assert " ".join(reply[:3] for reply in await client.replies(4)) == codes


async def test_a_changed_file_of_an_access_rule_applies_to_the_next_session(tmp_path):
    (tmp_path / "closed").write_text("*.ours.example  # all but the domain itself\n")
    async with open_listener(tmp_path, with_rules({"recipient": [f"{tmp_path}/closed"]})) as door:
        assert (await ask(door))[1] == ["250", "550", "250"]
        (tmp_path / "closed").write_text("a@x.example\n")
        assert (await ask(door))[1] == ["250", "250", "550"]


@pytest.mark.parametrize("key", ["ann@bücher.example", "@xn--bcher-kva.example", "bücher.example", ".example", "ann@"])
async def test_a_table_of_addresses_has_an_address_under_its_parts(key):
    items = MatchList([f"inline:{{{key}=x}}"], "addresses")
    assert await items.matches('"Ann"@XN--BCHER-KVA.example')
    assert not await items.matches("bob@example.org")
    assert not await items.matches("")


@pytest.mark.parametrize("item", ["<>", "inline:{<>=x}"])
async def test_a_list_of_addresses_can_have_the_empty_sender(item):
    assert await MatchList([item], "addresses").matches("")


@pytest.mark.parametrize("key", ["helo", "user"])
def test_a_table_in_a_list_that_takes_none_is_refused(key):
    with pytest.raises(ValueError, match="takes no tables"):
        with_rules({key: ["hash:/etc/postfix/names"]})


def test_a_rule_with_a_table_hides_no_later_rule():
    rules = with_rules({"sender": ["hash:/etc/senders"]}, {"sender": ["a.example"], "action": "permit"}).access
    listeners = [parse_section(ListenerSettings, {"allow_networks": ["127.0.0.1"]})]
    assert not list(listener_checks.find_problems(listeners, [], rules))
    assert not list(listener_checks.find_warnings(listeners, [], rules, LimitsSettings(), has_webhooks=False))


def test_a_new_node_relays_for_nobody_if_access_rules_with_tables_cannot_be_copied():
    rules = [{"action": "reject", "sender": ["hash:/etc/senders"]}, {"action": "permit", "client": ["10.0.0.0/8"]}]
    inherited = plan_inheritance({"listener": [{"allow_networks": ["10.0.0.0/8"]}], "access": rules})
    assert (inherited.clients, inherited.left_out) == ([], ["access[0]", "access[1]"])
    assert "access" not in inherited.shared


@pytest.mark.parametrize(
    ("networks", "domains", "names"),
    [
        ("192.0.2.0/24", "ours.example", []),
        ("0.0.0.0/0", "ours.example", ["allow_networks"]),
        ("::/0", "ours.example", ["allow_networks"]),
        ("192.0.2.0/24", "static:OK", ["relay_domains"]),
    ],
)
async def test_a_table_that_matches_everybody_is_found(tmp_path, networks, domains, names):
    (tmp_path / "nets").write_text(f"{networks} OK\n")
    section = {"listen": "127.0.0.1:0", "allow_networks": [f"cidr:{tmp_path}/nets"], "relay_domains": [domains]}
    assert await RelayPolicy(parse_section(ListenerSettings, section)).list_open_settings() == names


async def test_a_client_is_not_trusted_while_its_table_cannot_be_asked(monkeypatch):
    policy = RelayPolicy(parse_section(ListenerSettings, {"listen": "127.0.0.1:0", "allow_networks": ["static:OK"]}))
    assert await policy.look_up_trust("192.0.2.1")
    monkeypatch.setattr(MatchList, "matches", AsyncMock(side_effect=LookupFailed("down")))
    assert not await policy.look_up_trust("192.0.2.1")
    assert not await RelayPolicy(parse_section(ListenerSettings, {"listen": "127.0.0.1:0"})).look_up_trust("192.0.2.1")


async def test_an_access_rule_defers_while_its_file_is_rewritten(tmp_path):
    (tmp_path / "blocked").write_text("x.example\n")
    async with open_listener(tmp_path, with_rules({"recipient": [f"{tmp_path}/blocked"]})) as door:
        with (tmp_path / "blocked").open("w"):
            assert (await ask(door))[1] == ["250", "250", "451"]
