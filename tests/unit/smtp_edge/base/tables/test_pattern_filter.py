"""The filter saves the search of most rules, and never hides a rule that matches."""

import math
import random
import subprocess
import sys
from functools import partial

import pytest
import re2

from smtp_edge.base.tables import pattern_filter, regexp
from smtp_edge.base.tables.regexp import RegexpRules
from smtp_edge.base.tables.rules import apply_rules
from tests.long_form import FULL
from tests.support.parts.drawn_patterns import draw_keys, draw_table
from tests.waiting import LIMIT_S


@pytest.fixture
def searches(monkeypatch: pytest.MonkeyPatch) -> list[bytes]:
    """The patterns that the `regex` library has tried."""
    tried = []
    search = regexp._search
    monkeypatch.setattr(regexp, "_search", lambda *given: tried.append(given[0].pattern) or search(*given))
    return tried


@pytest.mark.parametrize("dialect", ["regexp", "pcre"])
@pytest.mark.parametrize("seed", range(200 if FULL else 4))
def test_the_values_are_those_of_trying_every_rule(monkeypatch: pytest.MonkeyPatch, dialect: str, seed: int) -> None:
    monkeypatch.setattr(pattern_filter, "SET_PATTERNS_MAX", 3)
    rng = random.Random(seed)
    values = set()
    for _ in range(8):
        text = draw_table(rng, dialect, 4)
        table = RegexpRules(text, dialect)
        for key in draw_keys(rng, 60):
            match = partial(regexp._match, key.encode("utf-8", "surrogateescape"), math.inf)
            assert table.get(key) == apply_rules(table._rules, match), (text, key)
            values.add(table.get(key))
    assert len(values) > 3


@pytest.mark.parametrize(
    ("dialect", "pattern", "key"),
    [
        ("pcre", "/a$/", "a\n"),
        ("pcre", r"/a\Z\n/", "a\n"),
        ("pcre", r"/a\sb/", "a\vb"),
        ("pcre", r"/^[^\xc0]$/", "\udce0"),
        ("pcre", "/^[^a]$/i", "A"),
        ("pcre", "/^(?-i)[^a]$/", "A"),
        ("pcre", "/a b # c/x", "ab"),
        ("pcre", "/(?x)a b/", "ab"),
        ("pcre", "/àb/x", "àb"),
        ("pcre", "/^a +$/x", "aa"),
        ("pcre", r"/^(a+)-\1$/", "aa-aa"),
        ("pcre", r"/^(?!(a)b)a\101$/", "aA"),
        ("pcre", "/^a{1001}$/", "a" * 1001),
        ("pcre", "/^[[:Alpha:]]$/", "b"),
        ("regexp", "/1[[:upper:]]/", "1À"),
        ("pcre", "/^(a|b)(?1)$/", "ab"),
        ("pcre", "/a.*b|c/", "c"),
        ("pcre", "/(a|b)?c/", "c"),
        ("pcre", "/(a|)c[^@]+d/", "cxd"),
        ("pcre", "/a#|b(?x)/", "b"),
        ("regexp", "/^a{,2}b$/", "b"),
        ("regexp", "/^b[^a]$/m", "a\nbc\n"),
    ],
    ids=lambda text: repr(text[:20]),
)
def test_a_construct_that_re2_reads_differently_still_matches(dialect: str, pattern: str, key: str) -> None:
    assert RegexpRules(f"{pattern} found", dialect).get(key) == "found"


@pytest.mark.parametrize(
    ("dialect", "rule"),
    [
        ("regexp", "/^Subject:.*word{0}$/ {0}"),
        ("regexp", r"/\<word{0}\>$/m {0}"),
        ("regexp", "if /word{0}$/\n/./ {0}\nendif"),
        ("regexp", "if /word{0}$/\n!/other/ {0}\nendif"),
        ("regexp", "if !/other{0}/\n/word{0}$/ {0}\nendif"),
        ("pcre", r"/^(?!To)\w+:\s*+ (?i) WORD{0}$ # a comment/x {0}"),
        ("pcre", r"/(.).{{0,80}}\1?word{0}\z/ {0}"),
    ],
)
def test_only_the_rules_that_may_match_are_tried(searches: list[bytes], dialect: str, rule: str) -> None:
    table = RegexpRules("\n".join(map(rule.format, range(30))), dialect)
    assert table.get("Subject: hello") is None
    assert searches == []
    assert table.get("Subject: word27") == "27"
    assert len(searches) == 1 + rule.startswith("if")


def test_all_rules_are_tried_if_re2_fails(monkeypatch: pytest.MonkeyPatch) -> None:
    table = RegexpRules("/a/ 1\n/b/ 2", "pcre")
    monkeypatch.setattr(re2.Set, "Match", lambda *_: None)  # as when it is out of memory
    assert table.get_each(["b", "c"], LIMIT_S) == ["2", None]


def test_a_pattern_that_is_too_large_for_re2_is_tried_for_every_key(
    monkeypatch: pytest.MonkeyPatch, searches: list[bytes]
) -> None:
    monkeypatch.setattr(pattern_filter, "SET_BYTES_MAX", 8000)
    large = "xy" * 200
    table = RegexpRules(f"/a/ 1\n/{large}/ 2\n/b/ 3\n/c/ 4", "pcre")
    assert table.get("c") == "4"
    assert searches == [large.encode(), b"c"]
    assert table.get(large) == "2"


def test_blocks_cannot_be_nested_without_end() -> None:
    with pytest.raises(ValueError, match="line 1001: more than 1000 `if`"):
        RegexpRules("if /a/\n" * 1001, "pcre")


@pytest.mark.slow
def test_neither_a_node_nor_a_command_imports_re2_without_a_table_of_patterns() -> None:
    program = """
import sys, smtp_edge.node.node, smtp_edge.setup.preflight, smtp_edge.cli, smtp_edge.sinks.api as api
commands = list(smtp_edge.cli.cli.commands.values())
api.Tables("inline:{a=b} cidr:{{::1 x}}")
assert "re2" not in sys.modules
api.Tables("pcre:{{/a/ b}}")
assert "re2" in sys.modules
"""
    subprocess.run([sys.executable, "-c", program], check=True, timeout=LIMIT_S)


@pytest.mark.parametrize(
    ("source", "like"),
    [
        ("^to:.*(a.{0,2}b|c.{0,2}d)x", "^to:.*x"),
        ("^to:(.)*x", "^to:.*x"),
        ("^to:(a|[^o]{2})+x", "^to:.*x"),
        ("^to:[^o]*x", "^to:.*x"),
        ("abc.*d|e.*fgh", "abc|fgh"),
        ("a|.*", ""),
    ],
)
def test_no_gap_gets_into_the_set(source: str, like: str) -> None:
    assert pattern_filter.widen(source, verbose=False) == pattern_filter.widen(like, verbose=False)
