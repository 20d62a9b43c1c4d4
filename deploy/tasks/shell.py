"""Starts programs in the checkout, reads and writes files, and prints messages."""

import os
import subprocess
import sys
from collections.abc import Iterable
from typing import IO

ROOT = os.path.dirname(os.path.dirname(os.path.dirname(os.path.realpath(__file__))))
VENV = os.path.join(ROOT, os.path.expanduser(os.environ.get("SMTPMESH_VENV") or ".venv"))
PYTHON = os.path.join(VENV, "bin", "python")
INTERRUPTED = 130
"""The exit code after Ctrl-C."""


def tool(name: str) -> str:
    """Return the path of a command in .venv."""
    return os.path.join(VENV, "bin", name)


def build_variables() -> dict[str, str]:
    """Return the environment variables for commands: .venv first on the PATH, and bytecode caching on."""
    path = "{}:{}:/usr/sbin:/sbin".format(os.path.join(VENV, "bin"), os.environ.get("PATH", ""))
    return dict(os.environ, PATH=path, PYTHONDONTWRITEBYTECODE="")


def call(words: list[str], output: IO[str] | None = None) -> int:
    """Run a command in the checkout and return its exit code."""
    try:
        return subprocess.call(words, cwd=ROOT, env=build_variables(), stdout=output, stderr=output)
    except KeyboardInterrupt:
        return INTERRUPTED


def become(words: list[str]) -> int:
    """Replace this process with a command in the checkout, so that the command gets its signals and can answer them."""
    sys.stdout.flush()
    os.chdir(ROOT)
    os.execve(words[0], words, build_variables())


def call_each(commands: Iterable[list[str]]) -> int:
    """Run commands, also after one has failed. Return the first exit code that is not 0."""
    first = 0
    for words in commands:
        code = call(words)
        if code == INTERRUPTED:
            return code
        first = first or code
    return first


def run(words: list[str]) -> None:
    """Run a step of the set-up that must succeed. Its output is shown only if it fails, since pip warns of much."""
    done = subprocess.run(words, cwd=ROOT, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, check=False)
    if done.returncode:
        print(done.stdout.decode(errors="replace"), end="", file=sys.stderr)
        sys.exit(fail("this failed: {}".format(" ".join(words))))


def read(path: str) -> str:
    """Return the text of a file, or an empty string if it cannot be read."""
    try:
        with open(path) as file:
            return file.read()
    except OSError:
        return ""


def write(path: str, text: str) -> None:
    """Write a file, unless it has this text already: other commands may be reading it."""
    if read(path) != text:
        os.makedirs(os.path.dirname(path), exist_ok=True)
        with open(path, "w") as file:
            file.write(text)


def say(text: str) -> None:
    """Print a progress message."""
    print(f"smtpmesh: {text}", file=sys.stderr, flush=True)


def fail(text: str) -> int:
    """Print an error message and return the exit code 1."""
    say(text)
    return 1
