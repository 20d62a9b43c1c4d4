"""Crosses every field of `Restriction` and `Origin` with every `Way`.

The node `a` has all the rules, and `b` has none. For each way, `a` accepts one message for each rule, and they reach
`b` by that way. The rules forbid the cheap host `open`, or the node `b`. A new field or way fails here until its cells
are filled.
"""

from dataclasses import fields

import pytest

from router.policy import RoutePolicy
from smtp_edge.core.queue.derive import Derivation, is_report
from smtp_edge.envelope import Origin
from smtp_edge.tools.resend_routes import ResendRoutes
from tests.unit.smtp_edge.simulation.rules_and_ways import ALL_RULES, ORIGINS, STEPS, TEXT, Way, is_from, play

pytestmark = pytest.mark.slow

EXEMPT = {
    (Way.REPORT, "undecided"): "the mail is never attempted",
    **{(way, "requiretls"): "the queue has it in the envelope" for way in Way},
    **{(way, "selectors"): "a peer's routes may be others, and a rename is in `test_marked_text.py`" for way in Way},
    (Way.ANSWER, "provider"): "an answer has a header of its own",
    (Way.FILE, "provider"): "the file has the header",
    (Way.IMPORT, "transit"): "the operator puts the mail on that node",
    (Way.LIST, "stranger_chose_sender"): "a list has a sender of its own",
    (Way.PASSED_ON, "stranger_chose_sender"): "so has an approved post",
    (Way.ANSWER, "stranger_chose_sender"): "the node writes under its own addresses",
    (Way.ANSWER, "stranger_wrote_from"): "the node writes under its own addresses",
    **{(Way.REPORT, name): "it could choose a route" for name in ("user", "selected")},
    **{(Way.REPORT, name): "the node writes a report" for name in ("stranger_wrote_from", "stranger_chose_sender")},
    **{(Way.FILE, name): "a node believes no file, so `send` refuses instead" for name in Origin.__struct_fields__},
}
TESTED_APART = {Way.FILE, Way.TAKEOVER_IN_DATABASE}
"""The ways that the simulator lacks. The cells of the second are in `features/postgres/test_takeover.py`."""


def list_cells(ways, names) -> list[tuple[Way, str]]:
    return [(way, name) for way in ways for name in names if (way, name) not in EXEMPT]


SIMULATED = [way for way in Way if way not in TESTED_APART]


def test_each_condition_of_a_policy_is_a_rule():
    assert {item.name for item in fields(RoutePolicy)} - set(ALL_RULES) == {"above_bytes"}  # every node knows the size


@pytest.mark.parametrize(("way", "rule"), list_cells([way for way in SIMULATED if way is not Way.REPORT], ALL_RULES))
def test_mail_arrives_by_an_allowed_host_or_waits(way, rule):
    run = play(way)
    hosts = [host for host, _ in run.list_arrivals(rule)]
    is_waiting = any(is_from(rule, claim) for claim in run.waiting)
    if rule == "transit":
        assert hosts or is_waiting
        assert not any(is_from(rule, claim) for claim in run.sent_by_b)
    elif rule == "undecided":
        assert (hosts, is_waiting) == ([], True)
    else:
        assert hosts == ["safe"] * len(STEPS[way][0])


def test_health_names_mail_that_an_heir_may_not_route():
    assert "route-policy" in play(Way.TAKEOVER).causes


@pytest.mark.parametrize(("way", "rule"), list_cells([Way.REPORT], ALL_RULES))
def test_a_bounce_arrives_without_the_text(way, rule):
    ((host, claim),) = play(way).list_arrivals(rule)
    assert (host, is_report(claim.entry), TEXT in claim.entry.data.inline) == ("open", True, False)


def test_a_bounce_of_other_mail_has_the_text():
    ((_, claim),) = play(Way.REPORT).list_arrivals("own")
    assert TEXT in claim.entry.data.inline


@pytest.mark.parametrize(("way", "name"), list_cells(SIMULATED, Origin.__struct_fields__))
def test_mail_without_a_rule_arrives_with_its_origin(way, name):
    assert any(getattr(origin, name) for origin in ORIGINS.values()), "no message has this field"
    for sender, origin in ORIGINS.items():
        assert {getattr(claim.entry.written_by, name) for _, claim in play(way).list_arrivals(sender)} == {
            getattr(origin, name)
        }


@pytest.mark.parametrize(("way", "rule"), list_cells([Way.FILE], ALL_RULES))
def test_a_file_is_refused_without_the_sender_and_login_that_its_rule_needs(way, rule):
    run = play(Way.TAKEOVER)
    (origin,) = {claim.entry.written_by for claim in run.stored if is_from(rule, claim)}
    content = b"Subject: results\r\n\r\n"
    anonymous = ResendRoutes(run.settings, "", "smtp").find_difference(
        origin, "root@example.org", ["ann@example.net"], content
    )
    assert (f"--user {origin.user}" if origin.user else f"--from {origin.sender}") in anonymous
    assert not ResendRoutes(run.settings, origin.user, "smtp").find_difference(
        origin, origin.sender, ["ann@example.net"], content
    )


def test_every_derivation_is_one_of_the_ways() -> None:
    assert set(Derivation.__members__) <= set(Way.__members__)
