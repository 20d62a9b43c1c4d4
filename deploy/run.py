#!/usr/bin/env python3
"""Sets up .venv beside this checkout, then runs a developer's command.

    python3 deploy/run.py demo [--keep] [--json]    three nodes and three smart hosts with real mail; some die or hang
    python3 deploy/run.py demo --scene replication  a database table that is replicated by mail
    python3 deploy/run.py sandbox [ARGS]            a cluster that you can break yourself, until Ctrl-C
    python3 deploy/run.py test                      the quick tests
    python3 deploy/run.py test --changed [COMMIT]   the linters, and the tests of the folders that differ from main
    python3 deploy/run.py test --slow               the slow tests; installs the programs that they need
    python3 deploy/run.py test --release            further seeds and variants, the site and the lowest versions
    python3 deploy/run.py test PYTEST-ARGUMENTS     pytest alone; put --slow first to install those programs
    python3 deploy/run.py ci [--release] [PART ...] all tests, or some parts of them; the same as .ci/run
    python3 deploy/run.py lint                      ruff, mypy, import contracts, and Biome for the JavaScript
    python3 deploy/run.py protos                    regenerate the code under proto/
    python3 deploy/run.py requirements              write docs/rfc.md from the tests
    python3 deploy/run.py reference                 write the reference pages of the manual from the code
    python3 deploy/run.py site [FOLDER]             build the manual as a site, by default in build/site
    python3 deploy/run.py bench [NAME]              a benchmark, fuzzer, fault trial or release check; or list them
    python3 deploy/run.py bench shipped [PART ...]  install and run the wheel, packages, image, compose file and chart
    python3 deploy/run.py release [--help]          build these files, try them in that way, and put them below dist/
    python3 deploy/run.py setup                     only set up .venv

This script runs from any folder. It and the modules in deploy/tasks, which do the work, use only the standard library.
Dependencies come from the lock files beside this file, with hashes. As root on Debian, `test --slow` installs missing
packages with apt-get and names them; otherwise it prints the command to run.
"""

import os
import shutil
import subprocess
import sys
import tempfile
from typing import NoReturn

if sys.version_info < (3, 15):  # this file has the syntax of Python 3.6, so that the system's python3 gets this far
    if shutil.which("python3.15"):
        os.execvp("python3.15", ["python3.15", *sys.argv])
    sys.exit(f"smtpmesh needs Python 3.15 or newer, this is {sys.version.split()[0]}; put python3.15 on the PATH")

sys.path.insert(0, os.path.dirname(os.path.dirname(os.path.realpath(__file__))))

from deploy.tasks import benches, changes, ci, environment, linters, parts, programs, shell
from deploy.tasks.environment import DEV_LOCK, RUN_LOCK, SITE_LOCK
from deploy.tasks.parts import SLOW_PARTS
from deploy.tasks.shell import PYTHON, ROOT, say

PROTOS = [f"smtpmesh/{name}/v1/{name}.proto" for name in ("admin", "copies", "feedback", "gossip", "senders")]


def main(arguments: list[str]) -> int:
    """Run the command that the arguments name, and return its exit code."""
    verbs = {
        "demo": demo,
        "sandbox": sandbox,
        "test": test,
        "ci": ci.run_ci,
        "lint": linters.lint,
        "protos": protos,
        "requirements": requirements,
        "reference": reference,
        "site": build_site,
        "bench": benches.bench,
        "release": release,
        "setup": setup_only,
    }
    if not arguments or arguments[0] not in verbs:
        print(__doc__)
        return 2
    return verbs[arguments[0]](arguments[1:])


def demo(arguments: list[str]) -> int:
    """Run `smtpmesh demo`."""
    environment.prepare([RUN_LOCK])
    return shell.call([PYTHON, "-m", "smtp_edge.cli", "demo", *arguments])


def sandbox(arguments: list[str]) -> NoReturn:
    """Run `smtpmesh sandbox` in place of this process, so that it gets all signals."""
    environment.prepare([RUN_LOCK])
    os.execv(PYTHON, [PYTHON, "-P", "-m", "smtp_edge.cli", "sandbox", *arguments])


def test(arguments: list[str]) -> int:
    """Run the quick tier, a part of it (`--changed`), the slow tier (`--slow`), or pytest with the given arguments."""
    environment.prepare([RUN_LOCK, DEV_LOCK])
    if arguments[:1] == ["--changed"]:
        return changes.test_changed(arguments[1:])
    if arguments[:1] == ["--release"]:
        return parts.test_release(arguments[1:])
    if arguments[:1] == ["--slow"]:
        programs.install_peers()
        return parts.pytest(*arguments[1:]) if arguments[1:] else parts.run_parts(SLOW_PARTS, parts.run_part)
    return parts.pytest(*arguments) if arguments else parts.run_parts(["quick"], parts.run_part)


def protos(arguments: list[str]) -> int:
    """Regenerate proto/**/*_pb2*.py, or into the folder given."""
    environment.prepare([RUN_LOCK, DEV_LOCK])
    target = arguments[0] if arguments else os.path.join(ROOT, "proto")
    outputs = [f"--{kind}_out={target}" for kind in ("python", "grpc_python", "mypy", "mypy_grpc")]
    return shell.call([PYTHON, "-m", "grpc_tools.protoc", "-I", os.path.join(ROOT, "proto"), *outputs, *PROTOS])


def requirements(_arguments: list[str]) -> int:
    """Regenerate the page of requirements."""
    environment.prepare([RUN_LOCK, DEV_LOCK])
    return shell.call([PYTHON, "-m", "tests.requirements"])


def reference(_arguments: list[str]) -> int:
    """Regenerate the reference pages of the manual, and the example configuration."""
    environment.prepare([RUN_LOCK, DEV_LOCK])
    return shell.call([PYTHON, "-m", "tests.manual"])


def build_site(arguments: list[str]) -> int:
    """Build the manual with Sphinx. A warning, such as one for a broken link, makes the command fail."""
    environment.prepare([SITE_LOCK])
    target = os.path.abspath(arguments[0]) if arguments else os.path.join(ROOT, "build", "site")
    with tempfile.TemporaryDirectory(prefix="smtpmesh-site-") as cache:
        options = ["--quiet", "--fail-on-warning", "--conf-dir", "deploy/site", "--doctree-dir", cache]
        code = shell.call([PYTHON, "-m", "sphinx", *options, ROOT, target])
    if code == 0:
        say(f"to read the site, run: python3 -m http.server --bind 127.0.0.1 --directory {target}")
    return code


def release(arguments: list[str]) -> int:
    """Build the files of a release."""
    environment.prepare([RUN_LOCK, DEV_LOCK])
    return subprocess.call([PYTHON, "-m", "deploy.release", *arguments], env=shell.build_variables())


def setup_only(_arguments: list[str]) -> int:
    """Set up .venv and do nothing else."""
    environment.prepare([RUN_LOCK, DEV_LOCK])
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
