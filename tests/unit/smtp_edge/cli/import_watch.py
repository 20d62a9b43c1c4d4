"""A program that runs commands one after the other, and prints what each has answered and newly imported.

Its input is a JSON list of command lines. It imports nothing of the project but the command itself.
"""

import json
import sys
from contextlib import nullcontext
from unittest.mock import patch

import click
from click.testing import CliRunner

from smtp_edge.cli import cli

ENDLESS = ("monitor", "web")
"""The commands that run until Ctrl-C, which they get after their first line of output."""


def echo_and_interrupt(line: str, *, err: bool = False) -> None:
    if not err:
        sys.stdout.write(line)
        raise KeyboardInterrupt


def main() -> None:
    results = []
    known: set[str] = set()
    for line in json.load(sys.stdin):
        words = line.split()
        with patch.object(click, "echo", echo_and_interrupt) if words[0] in ENDLESS else nullcontext():
            result = CliRunner().invoke(cli, words, catch_exceptions=False)
        modules = sorted(set(sys.modules) - known)
        results.append({"code": result.exit_code, "output": result.stdout + result.stderr, "modules": modules})
        known.update(sys.modules)
    sys.stdout.write(json.dumps(results))


if __name__ == "__main__":
    main()
