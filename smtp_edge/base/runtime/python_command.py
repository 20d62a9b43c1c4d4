"""Builds the command line that runs one of our modules in a new Python process."""

import sys


def build_python_command(module: str, *arguments: str) -> list[str]:
    """Return a command that imports nothing from the current folder, and is isolated (`-I`) if this process is."""
    return [sys.executable, "-I" if sys.flags.isolated else "-P", "-m", module, *arguments]
