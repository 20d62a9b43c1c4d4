"""Access rules: order, stages, and what they never do."""

import pytest

from smtp_edge.config.sections.listeners import AccessSettings
from smtp_edge.config.values.section import parse_section
from smtp_edge.core.receive.policy.access_rules import AccessRules, AccessStage, ClientFacts, at_greeting


def rules(*sections: dict[str, object], listener: str = "smtp") -> AccessRules:
    return AccessRules([parse_section(AccessSettings, section) for section in sections], listener)


def reply(chosen: AccessRules, facts: ClientFacts, stage: AccessStage) -> str:
    rule = chosen.decide(facts, stage)
    return str(rule.refusal) if rule else ""


BAD = {"client": ["192.0.2.0/24"], "action": "reject"}
STRANGER = ClientFacts("192.0.2.7", "host.example.net", "", "sue@example.net", "ann@example.org")


@pytest.mark.parametrize(
    ("section", "stage"),
    [
        ({"client": ["192.0.2.0/24"]}, AccessStage.CONNECT),
        ({"helo": ["*.example.net"]}, AccessStage.HELO),
        ({"sender": ["example.net"]}, AccessStage.MAIL),
        ({"sender": ["SUE@example.NET"]}, AccessStage.MAIL),
        ({"recipient": ["ann@*"]}, AccessStage.RCPT),
        ({"client": ["192.0.2.7"], "sender": ["*@example.net"]}, AccessStage.MAIL),
        ({}, AccessStage.CONNECT),
    ],
)
def test_a_rule_decides_as_soon_as_all_that_it_names_is_known(section: dict[str, object], stage: AccessStage) -> None:
    chosen = rules({**section, "action": "reject"})
    assert [bool(reply(chosen, STRANGER, now)) for now in AccessStage] == [now >= stage for now in AccessStage]


@pytest.mark.parametrize(
    "section",
    [
        {"client": ["198.51.100.0/24"]},
        {"helo": ["*.example.com"]},
        {"sender": ["<>"]},
        {"sender": ["other.example.net"]},
        {"recipient": ["example.com"]},
        {"user": ["*"]},
        {"listener": ["submission"]},
        {"client": ["192.0.2.7"], "sender": ["<>"]},
    ],
)
def test_one_condition_that_does_not_fit_is_enough(section: dict[str, object]) -> None:
    assert not reply(rules({**section, "action": "reject"}), STRANGER, AccessStage.RCPT)


def test_the_first_rule_that_fits_decides_and_an_earlier_one_may_yet_fit() -> None:
    chosen = rules({"recipient": ["postmaster@example.org"], "action": "permit"}, BAD)
    assert [bool(reply(chosen, STRANGER, now)) for now in AccessStage] == [False, False, False, True]
    pardoned = ClientFacts("192.0.2.7", "x", "", "sue@example.net", "Postmaster@Example.ORG")
    assert not reply(chosen, pardoned, AccessStage.RCPT)


def test_a_permit_by_client_holds_at_every_stage() -> None:
    chosen = rules({"client": ["192.0.2.7"], "action": "permit"}, {"action": "reject"})
    assert not any(reply(chosen, STRANGER, now) for now in AccessStage)
    assert reply(chosen, ClientFacts("192.0.2.8"), AccessStage.CONNECT)


def test_users_are_known_at_mail() -> None:
    chosen = rules({"user": ["sue"], "action": "permit"}, {"action": "defer", "text": "later"})
    assert not reply(chosen, ClientFacts("192.0.2.7"), AccessStage.HELO)
    assert not reply(chosen, ClientFacts("192.0.2.7", user="SUE"), AccessStage.MAIL)
    assert reply(chosen, ClientFacts("192.0.2.7", user="bob"), AccessStage.MAIL) == "450 4.7.1 later"
    assert reply(chosen, ClientFacts("192.0.2.7"), AccessStage.MAIL) == "450 4.7.1 later"


def test_the_null_reverse_path_has_a_name() -> None:
    assert reply(rules({"sender": ["<>"], "action": "reject"}), ClientFacts("192.0.2.7"), AccessStage.MAIL)


def test_an_own_code_status_and_text() -> None:
    section = {"client": ["192.0.2.7"], "action": "reject", "code": 521, "status": "5.3.2", "text": "no mail here"}
    rule = rules(section).decide(ClientFacts("192.0.2.7"), AccessStage.CONNECT)
    assert rule is not None
    assert rule.refusal is not None
    assert str(rule.refusal) == "521 5.3.2 no mail here"
    assert str(at_greeting(rule.refusal)) == "554 5.3.2 no mail here"
    deferred = rules({"action": "defer"}).decide(ClientFacts("192.0.2.7"), AccessStage.CONNECT)
    assert deferred is not None
    assert deferred.refusal is not None
    assert str(at_greeting(deferred.refusal)) == "421 4.7.1 access denied"


def test_a_pattern_of_stars_takes_no_time() -> None:
    chosen = rules({"sender": ["*" * 200 + "@example.net"], "action": "reject"})
    assert not reply(chosen, ClientFacts("192.0.2.7", sender="a" * 250), AccessStage.MAIL)
    assert reply(chosen, STRANGER, AccessStage.MAIL)


def test_a_rule_applies_only_to_its_listeners_and_waits_for_the_user() -> None:
    section = parse_section(AccessSettings, {"action": "reject", "listener": ["public"], "user": ["ann"]})
    assert AccessRules([section], "other").rules == ()
    rules = AccessRules([section], "public")
    facts = ClientFacts("192.0.2.1", user="ann")
    assert [rules.decide(facts, stage) is not None for stage in AccessStage] == [False, False, True, True]
