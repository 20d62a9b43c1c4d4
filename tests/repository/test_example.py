"""deploy/node.example.toml is up to date and loads, and each value that it shows is valid."""

import re
import tomllib
from pathlib import Path

import pytest

from router.settings import BACKUP_COST
from router.sites.naming import PROVIDERS
from smtp_edge.config.settings import Settings
from smtp_edge.config.values.section import Section, list_keys, parse_section
from tests.manual import example
from tests.manual.markdown import Undescribed
from tests.manual.sections import build_key, list_sections

TEXT = example.EXAMPLE.read_text("utf-8")
KEYS = {key.full_name: key for section in list_sections() for key in section.keys}


class Sample(Section):
    file: Path | None = None


@pytest.mark.slow
def test_the_example_file_is_up_to_date() -> None:
    assert TEXT.splitlines() == example.render().splitlines(), "run `python3 deploy/run.py reference`"


def test_its_values_are_the_defaults_except_those_that_a_node_needs() -> None:
    needed = {
        "node": {"name": "mx1"},
        "smart_host": [{"name": "uplink-1", "host": "192.0.2.25"}],
        "route": [{"via": ["uplink-1"]}],
    }
    loaded = parse_section(Settings, tomllib.loads(TEXT))
    assert list_values(loaded) == list_values(parse_section(Settings, needed))


def list_values(value: object) -> object:
    """Return the values of all keys, without the record of which keys the file sets."""
    if isinstance(value, Section):
        return {key: list_values(getattr(value, field.name)) for key, field in list_keys(type(value)).items()}
    return [*map(list_values, value)] if isinstance(value, tuple) else value


def test_the_example_file_has_every_key_with_a_valid_value() -> None:
    uncommented = tomllib.loads(re.sub(r"(?m)^# (?=\[+\w+\]|\w+ = )", "", TEXT))
    parse_section(Settings, uncommented)
    tables = {name: value[0] if isinstance(value, list) else value for name, value in uncommented.items()}
    assert [f"{name}.{key}" for name, table in tables.items() for key in table] == list(KEYS)


def test_descriptions_agree_with_the_router() -> None:
    assert f"From {BACKUP_COST} on" in KEYS["smart_host.cost"].description
    assert [name for name in PROVIDERS if name not in KEYS["site.name"].description] == []


@pytest.mark.parametrize(("docstring", "complaint"), [("", "no docstring"), ("A file.", "Example: VALUE")])
def test_a_key_needs_a_description_and_a_value_to_show(docstring: str, complaint: str) -> None:
    with pytest.raises(Undescribed, match=complaint):
        build_key("sample", list_keys(Sample)["file"], docstring)
