"""Every setting and table that takes an address or a domain decides alike for all spellings, on both sides."""

import unicodedata
from collections.abc import Callable
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import idna
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from router.policy import Submission
from smtp_edge.auth.senders import SenderMap
from smtp_edge.config.routes import build_table
from smtp_edge.config.settings import Settings
from smtp_edge.config.values.section import parse_section
from smtp_edge.core.queue.classify import Classifier
from smtp_edge.core.queue.search.selection import Selection
from smtp_edge.core.receive.policy.access_rules import AccessRules, AccessStage, ClientFacts
from smtp_edge.core.receive.policy.relay_policy import RelayPolicy
from smtp_edge.core.send.connection.addresses import FloorTable
from smtp_edge.core.send.tls.policy import Level
from smtp_edge.envelope import Client, Envelope, Recipient
from smtp_edge.features.builtin_sinks.aliases.sink import AliasTable
from smtp_edge.features.builtin_sinks.archive import Archive
from smtp_edge.features.builtin_sinks.etrn import ETRN
from smtp_edge.features.builtin_sinks.lists.addresses import ListDirectory
from smtp_edge.features.builtin_sinks.maildir.names import MailboxLayout
from smtp_edge.features.builtin_sinks.ratelimit import RateLimit
from smtp_edge.features.builtin_sinks.recipients.sink import RecipientList
from smtp_edge.features.builtin_sinks.rewrite import RewriteTable
from smtp_edge.sinks.engine.rules import MessageFacts, parse_rule
from tests.unit.smtp_edge.core.dispatch.fakes import Bench, Ordered
from tests.unit.smtp_edge.core.queue.builders import build_new

CLIENT = Client("192.0.2.7")


def load(**sections: Any) -> Settings:
    return parse_section(Settings, {"node": {"name": "a"}, **sections})


def domain_of(address: str) -> str:
    return address.rpartition("@")[2]


def refuses(key: str, pattern: str, address: str) -> bool:
    rules = AccessRules(load(access=[{key: [pattern], "action": "reject"}]).access, "smtp")
    facts = ClientFacts(CLIENT.address, domain_of(address), "", address, address)
    return rules.decide(facts, AccessStage.RCPT) is not None


def routes(key: str, pattern: str, address: str) -> bool:
    classifier = Classifier(build_table(load(route=[{key: [pattern], "via": ["h"]}])), "relay.example")
    return classifier.classify(Recipient(address), 0, Submission(address)) is not None


def is_limited(domain: str, address: str) -> bool:
    loaded = load(route=[{"via": ["mx"]}], domain=[{"name": domain}])
    return (
        Classifier(build_table(loaded), "relay.example").class_of(Recipient(address)) == f"mx:{loaded.domain[0].name}"
    )


def relays(domain: str, address: str) -> bool:
    listener = load(listener=[{"relay_domains": [domain]}]).listener[0]
    return RelayPolicy(listener).permits(CLIENT, Recipient(address)) is None


def needs_tls(domain: str, address: str) -> bool:
    floors = FloorTable(load(tls=[{"domains": [domain], "level": "verified"}]).tls)
    return floors.find(Recipient(address).domain).level is Level.VERIFIED


def find_names(address: str) -> tuple[str, ...]:
    section = {"domains": ["*"], "level": "verified", "names": [domain_of(address)]}
    return FloorTable(load(tls=[section]).tls).find("example.org").names


def binds(key: str, pattern: str, address: str) -> bool:
    facts = MessageFacts(Client(CLIENT.address, helo=domain_of(address)), address, (Recipient(address),))
    return parse_rule(f"{key}={pattern}", events=["data"]).select(facts) is not None


def share_a_limit(by: Any, one: str, other: str) -> bool:
    limit = RateLimit(by, messages=1)
    return limit._find_key(CLIENT, Envelope(one, ())) == limit._find_key(CLIENT, Envelope(other, ()))


def share_a_mailbox(one: str, other: str) -> bool:
    layout = MailboxLayout.parse("{domain}/{local}", "")
    return not set(layout.places(one)).isdisjoint(layout.places(other))


def is_listed(pattern: str, address: str) -> bool:
    return RecipientList(f"{pattern}\nsomebody@{domain_of(address)}").contains(address)


Decision = Callable[[str, str], bool]
BY_ADDRESS: dict[str, Decision] = {
    "access.sender": lambda pattern, address: refuses("sender", pattern, address),
    "access.recipient": lambda pattern, address: refuses("recipient", pattern, address),
    "route.senders": lambda pattern, address: routes("senders", pattern, address),
    "route.recipients": lambda pattern, address: routes("recipients", pattern, address),
    "rule mail from": lambda pattern, address: binds("mail from", pattern, address),
    "rule rcpt to": lambda pattern, address: binds("rcpt to", pattern, address),
    "senders file": lambda pattern, address: SenderMap(f"sue: {pattern}").permits("sue", address),
    "recipients file": is_listed,
    "rewrite file": lambda pattern, address: RewriteTable(f"{pattern} n@new.test").replace(address) == "n@new.test",
    "aliases file": lambda pattern, address: AliasTable(f"{pattern}: n@new.test").lookup(address) is not None,
    "archive": lambda pattern, address: Archive(folder="/x", except_from=[pattern])._except_from.matches(address),
}
BY_DOMAIN: dict[str, Decision] = {
    "listener.relay_domains": relays,
    "access.helo": lambda pattern, address: refuses("helo", pattern, address),
    "route.domains": lambda pattern, address: routes("domains", pattern, address),
    "tls.domains": needs_tls,
    "rule ehlo": lambda pattern, address: binds("ehlo", pattern, address),
    "aliases.domains": lambda pattern, address: (
        AliasTable("x: y", [pattern]).lookup(f"x@{domain_of(address)}") is not None
    ),
    "etrn": lambda pattern, address: ETRN({CLIENT.address: [pattern]})._may(CLIENT.address, domain_of(address)),
}
BY_NAME: dict[str, Decision] = {
    "domain.name": lambda one, other: is_limited(domain_of(one), other),
    "masquerade": lambda one, other: (
        "@sub." not in RewriteTable("", [domain_of(one)]).replace(f"x@sub.{domain_of(other)}")
    ),
    "lists": lambda one, other: (
        ListDirectory({f"l@{domain_of(one)}": {"owners": [one]}}).find(f"l@{domain_of(other)}") is not None
    ),
    "ratelimit by sender": lambda one, other: share_a_limit("sender", one, other),
    "ratelimit by domain": lambda one, other: share_a_limit("sender domain", one, other),
    "maildir": share_a_mailbox,
    "tls.names": lambda one, other: find_names(one) == find_names(other),
    "queue --domain": lambda one, other: Selection(domains=(domain_of(one),)).has_recipient(("", 0), other),
}
"""The places that take no patterns, each with a test of whether it takes two addresses, or their domains, for one."""


def spell_domain(draw: st.DrawFn, domain: str) -> str:
    def spell(label: str) -> str:
        upper = label.upper() if label.upper().lower() == label else label
        return draw(st.sampled_from([label, upper, unicodedata.normalize("NFD", label), idna.encode(label).decode()]))

    return ".".join(map(spell, domain.split(".")))


def spell_address(draw: st.DrawFn, local: str, domain: str) -> str:
    forms = [local, local.upper(), unicodedata.normalize("NFD", local), f'"{local}"', f'"\\{local}"']
    return f"{draw(st.sampled_from(forms))}@{spell_domain(draw, domain)}"


@st.composite
def cases(draw: st.DrawFn) -> dict[str, str]:
    """Two spellings of an address, an address elsewhere, and patterns for the first that the last must not match."""
    local = draw(st.sampled_from(["ann", "jörg", "a.b+c"]))
    parent = draw(st.sampled_from(["example.org", "bücher.example", "faß.example", "пример.example"]))
    domain, dot = f"{draw(st.sampled_from(['mail', 'büro']))}.{parent}", draw(st.sampled_from(["", "."]))
    one, own, above = spell_address(draw, local, domain), spell_domain(draw, domain), spell_domain(draw, parent)
    return {
        "one": one,
        "other": spell_address(draw, local, domain),
        "foreign": spell_address(draw, local, f"mail.x{parent}"),
        "address": draw(
            st.sampled_from([one + dot, f"<{one}>", f"@{own}{dot}", f"*@{own}", f".{above}", f"*.{above}"])
        ),
        "domain": draw(st.sampled_from([own + dot, f"@{own}", f".{above}{dot}", f"*.{above}"])),
    }


@pytest.mark.slow
@pytest.mark.parametrize(("places", "key"), [(BY_ADDRESS, "address"), (BY_DOMAIN, "domain"), (BY_NAME, "one")])
@settings(max_examples=60)
@given(case=cases())
def test_all_spellings_get_the_same_decision(places: dict[str, Decision], key: str, case: dict[str, str]) -> None:
    for name, decide in places.items():
        assert (decide(case[key], case["other"]), decide(case[key], case["foreign"])) == (True, False), name


async def test_the_queue_finds_an_address_in_any_spelling(tmp_path: Path) -> None:
    async with Bench(tmp_path, Ordered("host:a")) as bench:
        spellings = ("ann@bücher.example", "Ann@xn--bcher-kva.example", '"ann"@xn--bcher-kva.example')
        for address in (*spellings, "ann@büro.example"):
            await bench.store.put(build_new(addresses=(address,), received_at=datetime.now(UTC)))
        for selection in (Selection(domains=("bücher.example",)), *(Selection(recipients=(to,)) for to in spellings)):
            page = await bench.store.find(selection, 10)
            assert {claim.delivery.recipients[0].address for claim in page.found} == set(spellings)
