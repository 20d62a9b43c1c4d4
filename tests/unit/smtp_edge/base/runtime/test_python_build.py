"""Which builds of Python are called slow."""

import pytest

from smtp_edge.base.runtime.python_build import is_slow_build

USUAL = "-Wsign-compare -DNDEBUG -g -fwrapv -O3 -Wall"


@pytest.mark.parametrize(
    ("options", "flags", "slow"),
    [
        ("'--prefix=/srv/.pyenv/versions/3.11.7' '--enable-shared'", USUAL, True),
        ("'--prefix=/opt/pyenv/versions/3.13.1'", USUAL, True),
        ("'--prefix=/srv/.pyenv/versions/3.11.7' '--enable-optimizations' '--with-lto'", USUAL, False),
        ("'--enable-shared' '--prefix=/usr' '--with-computed-gotos'", f"{USUAL} -g -fwrapv -O2", False),  # Debian
        ("'--prefix=/install' '--with-system-expat'", USUAL, False),  # it may be optimised all the same
        ("'--prefix=/srv/.pyenv/versions/3.11.7' '--with-pydebug'", "-g -Og -Wall", True),
        ("'--prefix=/srv/.pyenv/versions/3.11.7'", "-g -O3 -Wall -O0", True),
        ("", "", False),
    ],
)
def test_only_builds_that_are_slow_for_certain_are_called_so(options: str, flags: str, slow: bool) -> None:
    assert is_slow_build(options, flags) is slow
