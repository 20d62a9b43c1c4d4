"""The console's JavaScript passes its linter, which the slow tier installs."""

import subprocess

import pytest

from deploy.run import BIOME_ARGUMENTS, ROOT
from tests.conftest import find_command


@pytest.mark.slow
@pytest.mark.skipif(not find_command("biome"), reason="needs biome from conda-forge")
def test_the_scripts_of_the_console_pass_the_linter():
    done = subprocess.run(
        [find_command("biome"), *BIOME_ARGUMENTS], cwd=ROOT, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stderr
