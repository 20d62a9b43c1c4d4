"""A valid node.toml, and the errors and warnings that loading a file gives."""

from pathlib import Path

import pytest

from smtp_edge.config.load import ConfigurationError, load_configuration

GOOD = """
[node]
name = "a"
[[listener]]
allow_networks = ["127.0.0.0/8"]
[[smart_host]]
name = "up"
host = "smtp.example.net"
[[route]]
via = ["up"]
"""


def mistakes(folder: Path, text: str) -> list[str]:
    """Load a file that must be refused, and return its errors without the file's name and the line."""
    path = folder / "node.toml"
    path.write_text(text)
    with pytest.raises(ConfigurationError) as caught:
        load_configuration(path)
    lines = str(caught.value).splitlines()
    assert all(line.startswith(f"{path}: ") for line in lines)
    return [str(problem).replace(f"{folder}/", "") for problem in caught.value.problems]


def warnings(folder: Path, text: str) -> list[str]:
    path = folder / "node.toml"
    path.write_text(text)
    return load_configuration(path)[1]
