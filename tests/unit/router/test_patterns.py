"""Canonical addresses, the pattern language, and its indexes."""

import random
import re

import pytest
from hypothesis import given
from hypothesis import strategies as st

from router import patterns
from router.addresses import canonical_address
from router.patterns import ADDRESSES, DOMAINS, HOSTS, TEXTS, USERS, PatternKind, PatternSet, RuleIndex


@pytest.mark.parametrize(
    ("written", "canonical"),
    [
        ("Ann@Example.ORG.", "ann@example.org"),
        ('"st\\aff"@example.org', "staff@example.org"),
        ('"Ann Smith"@example.org', "ann smith@example.org"),
        ('"\\"a\\""@example.org', '"\\"a\\""@example.org'),
        ("ann@BÜCHER.example", "ann@xn--bcher-kva.example"),
        ("ann@bu\u0308cher\u3002example\u3002", "ann@xn--bcher-kva.example"),
        ("ann@faß.example", "ann@xn--fa-hia.example"),
        ("ann@☃.bücher.example", "ann@☃.xn--bcher-kva.example"),
        ("Jo\u0308rg@example.org", "jörg@example.org"),
        ("ann@[IPv6:2001:DB8:0::1]", "ann@[ipv6:2001:db8::1]"),
        ("Postmaster", "postmaster"),
        ("", ""),
    ],
)
def test_an_address_has_one_canonical_form(written: str, canonical: str) -> None:
    assert canonical_address(written) == canonical
    assert canonical_address(canonical) == canonical


@pytest.mark.parametrize(
    ("kind", "pattern", "matched", "other"),
    [
        (ADDRESSES, "<x@a.example>", "X@a.example", "y@a.example"),
        (ADDRESSES, "@a.example", "x@a.example", "x@sub.a.example"),
        (ADDRESSES, "a.example.", "x@a.example", "x@aa.example"),
        (ADDRESSES, ".a.example", "x@deep.sub.a.example", "x@a.example"),
        (ADDRESSES, "@*.a.example", "x@sub.a.example", '"x@sub.a.example"@b.example'),
        (ADDRESSES, "ann@", "ann@a.example", '"ann@x"@a.example'),
        (ADDRESSES, "ann+*@a.example", '"ann+a b"@a.example', "ann@a.example"),
        (ADDRESSES, "*@*@*", '"a@b"@a.example', "a@a.example"),
        (ADDRESSES, "*@*", "x@a.example", ""),
        (ADDRESSES, "<>", "", "x@a.example"),
        (ADDRESSES, "postmaster", "Postmaster", "x@postmaster"),
        (ADDRESSES, "*bücher.köln.example", "x@xn--altbcher-95a.xn--kln-sna.example", "x@bucher.köln.example"),
        (ADDRESSES, "xn--*", "x@bücher.example", "x@a.example"),
        (ADDRESSES, "[192.0.2.*]", "x@[192.0.2.7]", "x@[192.0.3.7]"),
        (DOMAINS, "@a.example", "A.example", "sub.a.example"),
        (DOMAINS, ".bücher.example", "sub.xn--bcher-kva.example", "bücher.example"),
        (HOSTS, "*?*", "dr?cker", "printer"),
        (HOSTS, ".a.example", "mail.a.example.", "a.example"),
        (USERS, "@a.example", "Ann@a.example", "ann"),
        (TEXTS, "*a*b*a", "xAyBza", "aab"),
    ],
)
def test_a_pattern_matches_only_its_own_values(kind: PatternKind, pattern: str, matched: str, other: str) -> None:
    found = PatternSet.parse(kind, [pattern])
    assert (found.matches(matched), found.matches(other)) == (True, False)


@pytest.mark.parametrize(
    "pattern",
    ["", "@", ".", "*.", "@.", "a b", "x@a,y@a", "*@a,*@b", "x@a;", "x@y@z", "a..b", '"*"@a', "<x@a", "mailto:x@a",
     "192.0.2.0/24", "/^x@/", "!x.example", "x@a\u200b", "x" * 1001],
)  # fmt: skip
def test_a_pattern_that_can_match_nothing_is_refused(pattern: str) -> None:
    for kind in (ADDRESSES, DOMAINS):
        with pytest.raises(ValueError, match="is not a"):
            kind.parse(pattern)


def test_the_most_specific_pattern_comes_first() -> None:
    order = ["ann@m.a.example", "a*@m.a.example", "*@m.a.example", "*@*.a.example", "*@*.example", "ann@*", "*"]
    assert PatternSet.parse(ADDRESSES, reversed(order)).find("ann@m.a.example") == order


@pytest.mark.slow
@given(st.lists(st.text("ab*", min_size=1, max_size=6), max_size=8), st.text("ab", max_size=7))
def test_the_index_agrees_with_regular_expressions(globs: list[str], text: str) -> None:
    expected = {glob for glob in globs if re.fullmatch(glob.replace("*", ".*"), text)}
    assert set(PatternSet(TEXTS, globs).find(text)) == expected


@given(st.text('aü@.*"\\<>[]:, ', max_size=12))
def test_any_text_is_refused_or_is_a_pattern_that_includes_itself(written: str) -> None:
    try:
        parsed = ADDRESSES.parse(written)
    except ValueError:
        return
    assert PatternSet(ADDRESSES, [parsed]).matches(parsed)


def test_a_lookup_tries_only_patterns_with_the_right_ends(monkeypatch: pytest.MonkeyPatch) -> None:
    forms = ("d{}.example", "*.d{}.example", "u{}+*@a.example", "*-u{}@a.example", "u{}@")
    found = PatternSet.parse(ADDRESSES, [form.format(number) for form in forms for number in range(1000)])
    tried: list[str] = []
    monkeypatch.setattr(patterns, "_fits_glob", lambda pattern, _text: not tried.append(pattern))
    assert found.find("u7+x@a.example") == ["u7+*@a.example"]
    assert tried == ["u7+*", "a.example"]


def test_the_index_of_rules_agrees_with_trying_each() -> None:
    rng = random.Random(1)

    def draw() -> list[frozenset[str]]:
        return [frozenset(rng.sample("abcde", rng.randint(0, 2))) for _ in range(3)]

    for _ in range(300):
        rules, matched = {number: draw() for number in range(rng.randint(0, 12))}, draw()
        expected = [n for n, rule in rules.items() if all(not a or a & b for a, b in zip(rule, matched, strict=True))]
        assert list(RuleIndex(rules).select(matched)) == expected
