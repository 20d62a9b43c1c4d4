"""Runs the README's commands as a visitor does, for the part `visitor` of CI. It needs root and micromamba.

    python3 -m deploy.visitor make FOLDER       make the system, and check that it can be entered
    python3 -m deploy.visitor COMMAND FOLDER    run `python3 deploy/run.py COMMAND` in it

The system is the smallest one of this machine's Debian release, with only Python. An ordinary user has the committed
files there, without git. The only network is loopback, so pip takes its packages from a folder.
"""

import shutil
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from deploy.release import bootstrap, download_packages, run
from deploy.tasks.environment import DEV_LOCK, RUN_LOCK
from deploy.tasks.parts import DURATIONS
from deploy.version import ROOT, git

USER = "visitor"
CHECKOUT = f"home/{USER}/smtpmesh"
PATH = "/usr/local/bin:/usr/bin:/bin"
ENVIRONMENT = (f"HOME=/home/{USER}", f"USER={USER}", f"PATH={PATH}", "PIP_NO_INDEX=1", "PIP_FIND_LINKS=/packages")
ISOLATED = ("unshare", "--mount", "--net", "--pid", "--fork", "--kill-child")
ENTER = f"""
ip link set lo up
mount --bind "$0" "$0"
mount -t proc proc "$0/proc"
mount --rbind /dev "$0/dev"
chroot --userspec={USER}:{USER} "$0" "$@"
exit  # keeps the shell as process 1, which reaps orphans
"""


def main(command: str, folder: str) -> int:
    """Make the system or run a command in it, and return the exit code."""
    system = Path(folder, "system")
    if command == "make":
        make_system(system)
        return enter(system, "python3", "-c", "import ensurepip")
    code = enter(system, "python3", "deploy/run.py", command)
    results = system / CHECKOUT / DURATIONS
    if results.exists():
        shutil.copytree(results, ROOT / DURATIONS, dirs_exist_ok=True)
    return code


def make_system(system: Path) -> None:
    """Install the system into a new folder, with its user, the packages for pip and the last commit."""
    run(*ISOLATED, "true")  # fails before the long steps where namespaces are not allowed
    archive = system.with_name("commit.tar")
    run("git", "-C", ROOT, "archive", "--output", archive, "HEAD")
    if git(ROOT, "status", "--porcelain"):
        print("changes that are not committed are left out", file=sys.stderr)
    packages = system.with_name("packages")
    with ThreadPoolExecutor() as beside:
        downloaded = beside.submit(download_packages, packages, Path(RUN_LOCK), Path(DEV_LOCK))
        bootstrap(system)
        downloaded.result()
    packages.rename(system / "packages")
    (system / "etc/hosts").write_text("127.0.0.1 localhost\n::1 localhost\n")
    (system / "etc/resolv.conf").write_text("nameserver 127.0.0.1\n")
    run("chroot", system, "useradd", "--create-home", USER)
    (system / CHECKOUT).mkdir()
    run("tar", "-x", "-f", archive, "-C", system / CHECKOUT)
    run("chroot", system, "chown", "-R", f"{USER}:", f"/{CHECKOUT}")


def enter(system: Path, *words: str) -> int:
    """Run a command as the visitor, in the checkout. Its mounts and processes end with it."""
    command = ["env", "-i", "-C", f"/{CHECKOUT}", *ENVIRONMENT, *words]
    return subprocess.call([*ISOLATED, "bash", "-ec", ENTER, system, *command])


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
