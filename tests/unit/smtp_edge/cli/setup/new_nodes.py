"""Runs the commands that create a node, and reads the configuration that they write."""

import os
from pathlib import Path

from click.testing import CliRunner, Result

from smtp_edge.cli import cli
from smtp_edge.config.load import load_configuration
from smtp_edge.config.settings import Settings

FREE_ADDRESS = f"127.77.{os.getpid() // 250 % 250}.{os.getpid() % 250 + 1}"
"""A loopback address of this process alone, so that the usual ports are free on it."""


def init(*words: str | Path) -> Result:
    return CliRunner().invoke(cli, ["init", *map(str, words), "--address", FREE_ADDRESS])


def check(folder: Path) -> Result:
    return CliRunner().invoke(cli, ["check-config", "--config", str(folder / "node.toml")])


def settings(folder: Path) -> Settings:
    return load_configuration(folder / "node.toml")[0]


def run(*words: str | Path) -> Result:
    return CliRunner().invoke(cli, [str(word) for word in words])
