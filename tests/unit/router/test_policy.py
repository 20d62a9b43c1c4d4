"""Destinations to classes."""

import pytest

from router import policy
from router.decision import Hop, HopKind
from router.policy import DestinationClass, RouteRule, RouteTable, Submission

TABLE = RouteTable(
    [
        RouteRule("partner", ("partner.example", "*.partner.example"), ("b", "a")),
        RouteRule("late", ("partner.example",), ("z",)),
        RouteRule("direct", ("mx.example",), ("mx",)),
        RouteRule("rest", ("*",), ("a",)),
        RouteRule("never", ("*",), ("z",)),
    ]
)


@pytest.mark.parametrize(
    ("domain", "expected"),
    [
        ("partner.example", DestinationClass("partner", ("host:a", "host:b"))),
        ("deep.er.partner.example", DestinationClass("partner", ("host:a", "host:b"))),
        ("mx.example", DestinationClass("mx:mx.example", ("mx:mx.example",))),
        ("notpartner.example", DestinationClass("rest", ("host:a",))),
        ("localhost", DestinationClass("rest", ("host:a",))),
    ],
)
def test_the_first_matching_rule_gives_the_class(domain: str, expected: DestinationClass) -> None:
    assert TABLE.classify(domain) == expected
    assert TABLE.classify(domain) == expected  # from memory


def test_a_domain_below_a_suffix_only_is_not_the_suffix() -> None:
    table = RouteTable([RouteRule("below", ("*.example.org",), ("a",))])
    assert table.classify("example.org") is None
    assert table.classify("a.example.org") is not None


def test_the_rule_for_a_domain_can_be_looked_up() -> None:
    found = TABLE.find_rule("partner.example")
    assert found is not None
    assert found.name == "partner"
    assert RouteTable(rules=[]).find_rule("partner.example") is None


def test_strangers_domains_cannot_grow_the_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(policy, "CLASS_CACHE_MAX", 10)
    for number in range(100):
        assert TABLE.classify(f"d{number}.example") is not None
    assert len(TABLE._cache) <= 10


def test_rules_that_differ_have_different_digests() -> None:
    other = RouteTable([RouteRule("rest", ("*",), ("b",))])
    assert len(TABLE.digest()) == 16
    assert TABLE.digest() != other.digest()


def test_hop_ids_are_read_back() -> None:
    hop = Hop(HopKind.SMART_HOST, "a")
    assert Hop.parse(hop.id) == hop


@pytest.mark.parametrize("text", ["", "host", "host:", "unknown:x"])
def test_a_malformed_hop_id_is_refused(text: str) -> None:
    with pytest.raises(ValueError):
        Hop.parse(text)


def test_rules_for_some_senders_and_users_come_before_the_one_for_everybody() -> None:
    table = RouteTable(
        [
            RouteRule("inside", ("example.org",), ("store",)),
            RouteRule("customer", ("*",), ("b",), senders=("*@b.example",)),
            RouteRule("reports", ("*",), ("r",), senders=("<>",)),
            RouteRule("robot", ("*",), ("c",), users=("robot*",)),
            RouteRule("rest", ("*",), ("a",)),
        ]
    )

    def find(domain: str, sender: str = "x@a.example", user: str = "") -> str:
        found = table.classify(domain, size_bytes=0, submission=Submission(sender, user))
        return found.class_id if found is not None else ""

    assert find("x.example") == "rest"
    assert find("x.example", sender="Info@B.example") == "customer"
    assert find("x.example", sender="") == "reports"
    assert find("x.example", user="Robot-1") == "robot"
    assert find("example.org", sender="info@b.example") == "inside"
    assert table.find_rule("x.example", Submission("info@b.example")) == table.rules[1]


def test_without_a_rule_for_everybody_others_have_no_route() -> None:
    table = RouteTable([RouteRule("customer", ("*",), ("b",), senders=("*@b.example",))])
    assert table.classify("x.example", size_bytes=0, submission=Submission("x@a.example")) is None
    assert table.classify("x.example", size_bytes=0, submission=Submission("x@b.example")) is not None


def test_rules_for_recipients_come_before_those_for_domains() -> None:
    table = RouteTable(
        [
            RouteRule("old", ("example.org",), ("old",)),
            RouteRule("roles", ("example.org",), ("desk",), recipients=("abuse@",)),
            RouteRule("new", ("*",), ("new",), recipients=("bob@example.org", "bob+*@example.org")),
        ]
    )
    addresses = ["ann@example.org", '"Bob"@example.org', "bob+x@example.org", "abuse@example.org", "abuse@x.example"]
    for _ in range(2):  # the second time, the domain is in the cache
        found = [table.find_rule(address.rpartition("@")[2], recipient=address) for address in addresses]
        assert [rule and rule.name for rule in found] == ["old", "new", "new", "roles", None]


def test_a_stranger_gets_a_route_for_senders_only_if_it_is_meant_for_strangers() -> None:
    table = RouteTable(
        [
            RouteRule("sorted", ("example.org",), ("store",), senders=("b.example",), for_strangers=True),
            RouteRule("customer", ("*",), ("b",), senders=("b.example",)),
            RouteRule("rest", ("*",), ("a",)),
        ]
    )
    stranger = Submission("x@b.example", stranger=True)
    assert table.find_rule("example.org", stranger) == table.rules[0]
    assert table.find_rule("x.example", stranger) == table.rules[2]
    assert table.find_rule("x.example", Submission("x@b.example")) == table.rules[1]


def test_direct_classes_keep_their_spelling_unless_the_domain_has_limits() -> None:
    table = RouteTable([RouteRule("rest", ("*",), ("mx",))], ["bücher.example"])
    found = [table.classify(domain) for domain in ("xn--bcher-kva.example", "müller.example", "xn--mller-kva.example")]
    assert [item and item.class_id for item in found] == [
        "mx:bücher.example",
        "mx:müller.example",
        "mx:xn--mller-kva.example",
    ]


def test_the_digest_is_that_of_older_releases() -> None:
    rule = RouteRule("r", ("bücher.example", "*.a.example"), ("h",), senders=("b.example", "<>", "x@c.example"))
    assert RouteTable([rule]).digest() == "58037313271489f8"
