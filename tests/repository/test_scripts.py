"""The console's JavaScript passes its linter, which the slow tier installs."""

import subprocess

import pytest

from deploy.tasks.linters import BIOME_ARGUMENTS
from deploy.tasks.shell import ROOT
from tests.conftest import find_command


@pytest.mark.slow
@pytest.mark.skipif(not find_command("biome"), reason="needs biome from conda-forge")
def test_the_scripts_of_the_console_pass_the_linter():
    done = subprocess.run(
        [find_command("biome"), *BIOME_ARGUMENTS], cwd=ROOT, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stderr
