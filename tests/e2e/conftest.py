"""The order of the end-to-end tests, and how they start processes."""

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from smtp_edge.testing.process import ChildProcess
from tests.support.processes import forked
from tests.support.processes.complaints import WARNINGS, Complaints

HERE = Path(__file__).parent


ALONE = ("drain", "floods", "gossip_namespaces", "smart_host_dies")
"""Tests that measure, or load a whole cluster: the machine is theirs. The others run side by side."""

LONGEST = (
    "postfix_import",
    "relay_bench",
    "sinks_along_a_row",
    "reload",
    "relay_dies",
    "rolling_restart",
    "sinks_in_mesh",
    "transfers",
    "lists",
    "certificates_page",
    "milter",
    "web_page",
    "workers",
)
"""These begin first, so that no worker is left running one of them alone at the end."""


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Put the longest tests first, and mark those that need the machine for themselves."""
    items.sort(key=lambda item: item.path.stem.removeprefix("test_") not in LONGEST)
    for item in items:
        if item.path.is_relative_to(HERE) and item.path.stem.removeprefix("test_") in ALONE:
            item.add_marker("alone")


@pytest.fixture(scope="module", autouse=True)
def complaints() -> Iterator[Complaints]:
    """Make clusters start their processes as forks, and watch the output of the relays of this checkout."""

    def spawn(server: ChildProcess) -> None:
        with pytest.MonkeyPatch.context() as environment:
            # A relay of an earlier release is started with `env`.
            if {"smtp_edge.cli", "run"} <= set(server.command) and "env" not in server.command:
                watched.watch(server.log)
                environment.setenv("PYTHONWARNINGS", WARNINGS)
            forked.spawn(server)

    with pytest.MonkeyPatch.context() as patch, closing(Complaints()) as watched:
        patch.setattr(ChildProcess, "spawn", spawn)
        yield watched
        watched.check()


@pytest.fixture(autouse=True)
def fail_on_complaints(complaints: Complaints) -> Iterator[None]:
    """Fail a test during which a relay has printed a warning or a stray traceback."""
    yield
    complaints.check()
