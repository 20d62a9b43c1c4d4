"""The parser of sections: what it takes, what it says, and what it keeps of a table with mistakes."""

from collections.abc import Iterator
from pathlib import Path
from typing import Annotated, Any, Literal, get_args

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec import Meta, field

from smtp_edge.config.settings import Settings
from smtp_edge.config.values.section import Explicit, Section, SectionError, list_keys, parse_section, salvage_section
from smtp_edge.config.values.types import Name, parse_domain
from smtp_edge.simulation.scenario import MeshFile, ScenarioFile
from tests.long_form import FULL


class Inner(Explicit):
    name: Name
    port: Annotated[int, Meta(ge=1, le=65535)] = 25


class Outer(Section):
    count: int = 0
    share: Annotated[float, Meta(gt=0, lt=1)] | None = None
    on: bool = False
    file: Path | None = None
    mode: Literal["a", "b", "c"] = "a"
    domains: Annotated[tuple[Annotated[str, parse_domain], ...], Meta(max_length=2)] = ()
    pair: Annotated[tuple[str, ...], Meta(min_length=2, max_length=2)] = ("a", "b")
    some: Annotated[tuple[str, ...], Meta(min_length=1)] = ("a",)
    word: Annotated[str, Meta(max_length=2)] = ""
    with_: dict[str, Any] = field(default_factory=dict, name="with")
    inner: tuple[Inner, ...] = ()


@pytest.mark.parametrize(
    ("key", "written", "stored"),
    [
        ("count", 7, 7),
        ("count", 7.0, 7),
        ("count", " 1_000 ", 1000),
        ("count", "7.00", 7),
        ("count", True, 1),
        ("share", ".5", 0.5),
        ("on", "Yes", True),
        ("on", "off", False),
        ("on", 1, True),
        ("file", "a/b", Path("a/b")),
        ("domains", ["A.test"], ("a.test",)),
    ],
)
def test_values_as_people_and_templates_write_them(key: str, written: object, stored: object) -> None:
    assert repr(getattr(parse_section(Outer, {key: written}), key)) == repr(stored)


@pytest.mark.parametrize(
    ("table", "sentence"),
    [
        ({"count": "7.5"}, "count: must be a whole number, not '7.5'"),
        ({"count": float("inf")}, "count: must be a whole number, not inf"),
        ({"count": "9" * 5000}, f"count: must be a whole number, not '{'9' * 59}..."),
        ({"share": 1}, "share: must be greater than 0 and less than 1, not 1"),
        ({"share": "nan"}, "share: must be a finite number, not 'nan'"),
        ({"on": 2}, "on: must be true or false, not 2"),
        ({"file": "a\0b"}, r"file: must be a path in quotes, not 'a\x00b'"),
        ({"mode": True}, "mode: must be one of 'a', 'b' or 'c', not true"),
        ({"domains": ["a", "b", "c"]}, "domains: must have at most 2 items, not 3"),
        ({"pair": ["a"]}, "pair: must have 2 items, not 1"),
        ({"pair": ["a", "b", "c"]}, "pair: must have 2 items, not 3"),
        ({"some": []}, "some: must have at least 1 item, not 0"),
        ({"word": "abc"}, "word: must have at most 2 characters, not 3"),
        ({"domains": ["a", 3]}, "domains[1]: must be text in quotes, not 3"),
        ({"with": []}, "with: must be a table, not []"),
        ({"with_": {}}, "with_: unknown key; did you mean with?"),
        ({"inner": [3]}, "inner[0]: must be a table, not 3"),
        ({"inner": [{"name": "a", "given": []}]}, "inner[0].given: unknown key; known keys: name, port"),
    ],
)
def test_a_mistake_has_its_place_and_one_sentence(table: dict[str, Any], sentence: str) -> None:
    with pytest.raises(SectionError) as caught:
        parse_section(Outer, table)
    assert str(caught.value) == sentence


def test_an_explicit_section_knows_the_keys_of_its_file() -> None:
    assert parse_section(Inner, {"name": "a"}).given == {"name"}
    assert parse_section(Inner, {"name": "a", "port": 25}).given == {"name", "port"}


def test_wrong_values_give_way_to_defaults_and_stand_ins() -> None:
    table = {"count": 3, "on": "maybe", "inner": [{"port": 26}, {"name": "b", "port": 0}]}
    outer, problems = salvage_section(Outer, table, {"name": "x"})
    assert [problem.key for problem in problems] == ["on", "inner[0].name", "inner[1].port"]
    assert (outer.count, outer.on) == (3, False)
    assert [(inner.name, inner.port) for inner in outer.inner] == [("x", 26), ("b", 25)]


def test_without_a_stand_in_the_section_of_a_required_key_is_dropped() -> None:
    assert salvage_section(Outer, {"count": 3, "inner": [{}]}, {})[0] == Outer(count=3)
    assert salvage_section(Inner, {}, {})[0] is None


def test_a_section_cannot_be_changed() -> None:
    with pytest.raises(AttributeError):
        Inner(name="a").port = 26


def find_sections(kind: Any) -> Iterator[type[Section]]:
    if isinstance(kind, type) and issubclass(kind, Section):
        yield kind
        parts = [item.type for item in list_keys(kind).values()]
    else:
        parts = get_args(kind)
    for part in parts:
        yield from find_sections(part)


SECTIONS = list(dict.fromkeys(find_sections(tuple[Settings, MeshFile, ScenarioFile])))
VALUES = st.recursive(
    st.booleans() | st.integers() | st.floats() | st.text(max_size=12) | st.dates(),
    lambda inside: st.lists(inside, max_size=3) | st.dictionaries(st.text(max_size=5), inside, max_size=2),
    max_leaves=4,
)


@pytest.mark.slow
@pytest.mark.parametrize("kind", SECTIONS, ids=lambda kind: kind.__name__)
@settings(max_examples=100 if FULL else 20)
@given(data=st.data())
def test_any_value_of_toml_is_taken_or_named_as_a_mistake(kind: type[Section], data: st.DataObject) -> None:
    key = data.draw(st.sampled_from(list(list_keys(kind))))
    section, problems = salvage_section(kind, {key: data.draw(VALUES)}, {})
    assert section is not None or problems
    assert all(problem.key.startswith(key) or problem.text == "is required" for problem in problems)
