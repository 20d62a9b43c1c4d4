"""Exits by HTTP API against software that we did not write: moto, botocore, and the clients of Google and Mailgun."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from smtp_edge.testing.process import SOURCE_ROOT
from tests.conftest import PEERS

ENVIRONMENT = {
    "AWS_ACCESS_KEY_ID": "AKIDEXAMPLE",
    "AWS_SECRET_ACCESS_KEY": "dummy",
    "AWS_DEFAULT_REGION": "us-east-1",
    "AWS_EC2_METADATA_DISABLED": "true",
    "AWS_CONFIG_FILE": os.devnull,
    "AWS_SHARED_CREDENTIALS_FILE": os.devnull,
}
"""The whole environment of the libraries, so that they find no real account and no proxy."""


@pytest.mark.skipif(not (PEERS / "moto").exists(), reason="needs moto (deploy/run.py test --slow installs it)")
def test_requests_equal_those_of_the_providers_clients_and_moto_accepts_the_signatures(folder: Path) -> None:
    (libraries,) = (PEERS / "moto").glob("lib/*/site-packages")
    command = [sys.executable, "-m", "tests.e2e.support.api_peers", libraries, folder]
    environment = ENVIRONMENT | {"HOME": str(folder)}
    done = subprocess.run(command, cwd=SOURCE_ROOT, env=environment, capture_output=True, text=True, timeout=240)
    assert done.returncode == 0, done.stderr[-4000:]
