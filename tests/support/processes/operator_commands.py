"""What an operator does at a running relay: run `smtpmesh` commands, edit its configuration, and stop it."""

import json
import subprocess
from typing import Any

from click.testing import CliRunner, Result

from smtp_edge.cli import cli
from smtp_edge.testing.cluster import Relay
from tests.support.processes.forked import run_command


def smtpmesh(relay: Relay, *words: str, timeout_s: float = 60, config: bool = True) -> subprocess.CompletedProcess[str]:
    """Run a command in a process of its own, as an operator does on the relay's machine."""
    return run_command(*words, *(["--config", relay.config] if config else []), timeout_s=timeout_s)


def list_deliveries(relay: Relay, *filters: str) -> list[dict[str, Any]]:
    return list(json.loads(smtpmesh(relay, "queue", *filters, "--json").stdout)["deliveries"])


def ask(relay: Relay, *words: str) -> Result:
    return CliRunner().invoke(cli, [*words, "--config", str(relay.config)])


def edit(relay: Relay, old: str, new: str) -> None:
    text = relay.config.read_text()
    assert old in text
    relay.config.write_text(text.replace(old, new))


def stop(relay: Relay) -> None:
    process = relay.server.process
    assert process is not None
    process.terminate()
    assert process.wait(75) == 0
