"""A real Postfix and the node that is imported from it treat the same messages alike, or the import says otherwise.

These are the sites that test most for their time. The bench `postfix_import` runs all of them.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from tests.support.processes.postfix_sites import SITES
from tests.support.processes.postfix_trial import find_faults, run_trials, unavailable

NAMES = ("provider", "gateway", "sanity", "forwarder", "own-mail", "untranslatable", "m365-connector", "mailboxes")

pytestmark = pytest.mark.peer("postfix", "unshare", "ip", "openssl")


@pytest.fixture(scope="module")
def trials(module_folder: Path) -> dict[str, Any]:
    if reason := unavailable():
        pytest.skip(reason)
    return run_trials(NAMES, module_folder)


def test_every_difference_is_named_by_the_import(trials: dict[str, Any]) -> None:
    assert {name: find_faults(SITES[name], trials[name]) for name in NAMES} == {name: [] for name in NAMES}
    assert all(any(result["deliveries"] for result in trial["node"]) for trial in trials.values())
