"""Installs a node as a systemd service (`--system`): sets the owners of its files, and starts or stops it.

The service can read its configuration, but can write only to its state folder:

    /etc/smtpmesh         root:smtpmesh 0750    node.toml, ca.crt, revocations; ca.key on the first node, for root only
    /var/lib/smtpmesh     smtpmesh 0700         key and certificate, the queue

The certificate is in the second folder because the node renews it by itself.
"""

import errno
import grp
import os
import pwd
import shlex
import subprocess
from collections.abc import Iterator
from dataclasses import dataclass
from ipaddress import ip_address
from pathlib import Path

from smtp_edge.config.file_lookup import exists, list_folder
from smtp_edge.core.receive.listeners.listen_address import try_address
from smtp_edge.setup.new_node.node_plan import NodePlan, ProvisionError

ACCOUNT = "smtpmesh"
START_COMMAND = f"systemctl enable --now {ACCOUNT}"
STOP_COMMAND = f"systemctl disable --now {ACCOUNT}"
CONFIGURATION = Path("/etc/smtpmesh")
"""The folder of a system service's node.toml."""
STATE = Path("/var/lib/smtpmesh")
"""The folder of a system service's key, certificate and queue."""
PROGRAM = Path("/opt/smtpmesh/bin/smtpmesh")
"""The program that the unit runs."""
SYSTEMD = Path("/run/systemd/system")
"""This folder exists if systemd runs the machine."""
ROOT = 0


@dataclass(frozen=True, slots=True)
class Owner:
    """The user and group of a service."""

    user: int
    group: int


def find_owner(account: str = ACCOUNT) -> Owner:
    """Look up the service's account. Raises ProvisionError if it does not exist or the caller is not root."""
    if os.geteuid() != ROOT:
        raise ProvisionError("--system writes below /etc and /var/lib: run it as root")
    try:
        return Owner(pwd.getpwnam(account).pw_uid, grp.getgrnam(account).gr_gid)
    except KeyError:
        fix = f"install the package, or run: useradd --system --home-dir {STATE} --shell /usr/sbin/nologin {account}"
        raise ProvisionError(f"there is no user {account}; {fix}") from None


def check_machine(address: str) -> None:
    """Raise ProvisionError if this machine already has a system service's node, or does not have the IP `address`.

    A service waits for its address without a word. Pass "" for one that is not started now, and may get it later.
    """
    if exists(CONFIGURATION / "node.toml"):
        fix = "To replace it, see `smtpmesh docs install#start-over`"
        raise ProvisionError(f"this machine already has a node, in {CONFIGURATION}; nothing was changed. {fix}")
    try:
        try_address(str(ip_address(address)), 0)
    except (OSError, ValueError) as error:  # `check_plan` reports a text that is no address
        if isinstance(error, OSError) and error.errno == errno.EADDRNOTAVAIL:
            fix = "name one that `ip address` shows"
            raise ProvisionError(f"--address {address}: this machine does not have that address; {fix}") from None


def give_files(plan: NodePlan, owner: Owner, config_name: str = "node.toml") -> None:
    """Set the owners and modes of the files of a plan that has a `state` folder. Raises ProvisionError."""
    try:
        for path, user, group, mode in _list_owners(plan, owner, config_name):
            os.chown(path, user, group)
            path.chmod(mode)
    except OSError as error:
        raise ProvisionError(f"{error.filename}: {error.strerror}") from error


def describe_copy(file: str, source: str, folder: Path, owner: Owner | None) -> str:
    """Return the step by which an operator copies a secret file to a new node, so that its `owner` can read it."""
    step = f"copy {file} from {source} into {folder}"
    copy = shlex.quote(str(folder / file))
    return step if owner is None else f"{step}, and run: chown root:{ACCOUNT} {copy} && chmod 640 {copy}"


def _list_owners(plan: NodePlan, owner: Owner, config_name: str) -> Iterator[tuple[Path, int, int, int]]:
    """Yield the path, user id, group id and mode that each file and folder of a new node must get.

    Folders come last, so that only root can enter them until their files have the right owners.
    """
    me = os.geteuid()
    yield plan.folder / config_name, me, owner.group, 0o640
    for name in plan.files:
        if not (plan.folder / name).is_symlink():
            yield plan.folder / name, me, owner.group, 0o640
        yield from ((plan.folder / parent, me, owner.group, 0o750) for parent in Path(name).parents[:-1])
    for path in list_folder(plan.keys, "node*.key"):
        yield path, owner.user, owner.group, 0o600
    for path in list_folder(plan.keys, "node*.crt"):
        yield path, owner.user, owner.group, 0o644
    yield plan.keys, owner.user, owner.group, 0o700
    yield plan.folder, me, owner.group, 0o750


def start_service() -> bool:
    """Have systemd run the node now and at every boot.

    Return False if the machine has no systemd. Raises ProvisionError.
    """
    return _run(START_COMMAND)


def stop_service() -> bool:
    """Stop and disable the service. Return False if the machine has no systemd. Raises ProvisionError."""
    return _run(STOP_COMMAND)


def _run(command: str) -> bool:
    """Run a systemctl command, or return False if the machine has no systemd. Raises ProvisionError."""
    if not exists(SYSTEMD):
        return False
    done = subprocess.run(command.split(), capture_output=True, text=True, check=False)
    if done.returncode != 0:
        raise ProvisionError(f"`{command}` failed: {done.stderr.strip()}")
    return True
