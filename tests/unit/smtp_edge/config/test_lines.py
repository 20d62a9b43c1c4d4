"""A mistake is reported with its file and line."""

from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from smtp_edge.config.files.toml_statements import Lines, read_keys
from smtp_edge.config.files.toml_text import format_key
from smtp_edge.config.load import ConfigurationError, load_configuration

TEXT = """# [[route]] in a comment
queue.copies = 2
[[route]]
via = [
  "a",  # ]
]
[[route]]
"name" = "x = y"
[[sink]]
with = { a = 1 }
[[sink]]
[sink.with]
b = 2
"""


@pytest.mark.parametrize(
    ("key", "line"),
    [
        ("queue.copies", 2),
        ("route[0].via[0]", 4),
        ("route[1].name", 8),
        ("route[1].via", 7),
        ("sink[0].with.a", 10),
        ("sink[1].with.b", 13),
        ("node.name", None),
        ("", None),
    ],
)
def test_a_key_is_found_on_its_line_or_that_of_its_section(key: str, line: int | None) -> None:
    assert Lines(TEXT).find(key) == line


@pytest.mark.slow
@given(st.lists(st.text(st.characters(codec="utf-8")), min_size=1, max_size=3))
def test_any_key_is_read_as_it_was_written(parts: list[str]) -> None:
    assert read_keys(".".join(map(format_key, parts)) + " = { a = '=' }\n") == tuple(parts)


def test_each_mistake_has_the_line_in_its_own_file(tmp_path: Path) -> None:
    own = 'include = "cluster.toml"\nnode.name = "a"\n[[smart_host]]\nname = "out"\nport = 0\n'
    (tmp_path / "node.toml").write_text(own)
    shared = '[[route]]\nvia = ["out"]\n[[smart_host]]\nname = "out"\nhost = "out.test"\ncots = 1\n'
    (tmp_path / "cluster.toml").write_text(shared)
    with pytest.raises(ConfigurationError, match=r"(?s)node.toml: [^\n]*port.*5\)\n.*cluster.toml: .*cots.*line 6\)$"):
        load_configuration(tmp_path / "node.toml", files=False)
