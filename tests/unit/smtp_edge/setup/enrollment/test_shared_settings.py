"""What a new node takes over survives being written as TOML."""

import tomllib
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from smtp_edge.config.files.toml_text import build_toml
from smtp_edge.setup.enrollment.shared_settings import select_shared

TEXTS = st.text(st.characters(exclude_categories=("Cs",)), max_size=20)
VALUES = st.recursive(
    st.booleans() | st.integers(-(2**63), 2**63 - 1) | st.floats(allow_nan=False, allow_infinity=False) | TEXTS,
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(TEXTS, inner, max_size=3),
    max_leaves=5,
)
SECTION = st.dictionaries(TEXTS, VALUES, max_size=4)


@pytest.mark.slow
@given(st.dictionaries(TEXTS, SECTION | st.lists(SECTION, min_size=1, max_size=3), max_size=4))
def test_sections_read_back_as_they_were(sections: dict[str, Any]) -> None:
    assert tomllib.loads(build_toml(sections)) == sections


def test_machine_specific_settings_are_not_shared() -> None:
    raw = {
        "node": {"name": "mx1"},
        "smart_host": [{"name": "up", "host": "h", "password_file": "up.password"}, {"name": "own", "sink": "archive"}],
        "route": [{"name": "default", "via": ["up", "own"]}],
    }
    shared = select_shared(raw)
    assert shared == {
        "smart_host": [raw["smart_host"][0], {"name": "own", "elsewhere": True}],  # type: ignore[index]
        "route": raw["route"],
    }


def test_a_smart_host_comes_with_the_source_of_its_tokens() -> None:
    raw = {
        "smart_host": [{"name": "up", "host": "h", "oauth": "login"}],
        "oauth": [{"name": "login", "client_secret_file": "secret", "refresh_token_file": "token"}],
    }
    assert select_shared(raw) == raw
