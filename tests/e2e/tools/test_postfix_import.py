"""A real Postfix and the node that is imported from it treat the same messages alike, or the import says otherwise.

These are the sites that test most for their time. The bench `postfix_import` runs all of them.
"""

from pathlib import Path

import pytest

from tests.long_form import for_release
from tests.support.processes.postfix_sites import SITES
from tests.support.processes.postfix_trial import find_faults, run_trials, unavailable

NAMES = ["provider", "gateway", "untranslatable"]
FURTHER_NAMES = ["sanity", "forwarder", "own-mail", "m365-connector", "mailboxes"]

pytestmark = pytest.mark.peer("postfix", "unshare", "ip", "openssl")


@pytest.mark.release
@pytest.mark.parametrize("names", [NAMES, *for_release(FURTHER_NAMES)], ids="+".join)
def test_every_difference_is_named_by_the_import(folder: Path, names: list[str]) -> None:
    if reason := unavailable():
        pytest.skip(reason)
    trials = run_trials(names, folder)
    assert {name: find_faults(SITES[name], trials[name]) for name in names} == {name: [] for name in names}
    assert all(any(result["deliveries"] for result in trial["node"]) for trial in trials.values())
