"""The workflows call commands that exist, and keep up with the fuzzers. Their syntax is left to actionlint."""

import re

from deploy import run
from deploy.tasks import benches, ci
from tests.repository.pages import ROOT

WORKFLOWS = {path.stem: path.read_text("utf-8") for path in (ROOT / ".github" / "workflows").glob("*.yml")}


def test_every_fuzzer_runs_at_night() -> None:
    fuzzers = [name for name in benches.list_benches("fuzzers") if name.endswith("_fuzz")]
    assert re.findall(r"(?m)^ +- (\w+_fuzz)$", WORKFLOWS["fuzz"]) == fuzzers


def test_the_commands_of_the_workflows_exist() -> None:
    verbs = set(re.findall(r"deploy/run\.py (\w+)", "".join(WORKFLOWS.values())))
    assert verbs == {"bench", "release"}
    assert verbs <= set(re.findall(r"deploy/run\.py (\w+)", run.__doc__ or ""))
    assert "run: .ci/run" in WORKFLOWS["ci"]
    (jobs,) = re.findall(r"part: \[(.*)\]", WORKFLOWS["ci"])
    assert tuple(re.findall(r"\w+", jobs)) == ci.CI_PARTS


def test_a_release_installs_what_the_manual_lists_for_its_trial() -> None:
    page = (ROOT / "docs" / "contributing.md").read_text("utf-8").replace("\\\n", "")
    (packages,) = re.findall(r"(?m)^apt-get install (.*)", page)
    assert set(packages.split()) <= set(WORKFLOWS["release"].split())
