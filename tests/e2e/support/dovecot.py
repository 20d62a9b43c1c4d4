"""A private Dovecot that serves Maildir folders over IMAP."""

import contextlib
import shutil
import socket
import subprocess
from collections.abc import Iterator
from pathlib import Path

from smtp_edge.testing.ports import find_port
from tests.conftest import find_command
from tests.support.processes.scene import wait_until

DOVECOT = """\
base_dir = {folder}/run
state_dir = {folder}/state
log_path = {folder}/dovecot.log
protocols = imap
listen = 127.0.0.1
ssl = no
disable_plaintext_auth = no
default_login_user = nobody
default_internal_user = nobody
default_internal_group = nogroup
first_valid_uid = 1
mail_location = maildir:{root}/box.test/%n
auth_mechanisms = plain
passdb {{
  driver = static
  args = {login}
}}
userdb {{
  driver = static
  args = uid=nobody gid=nogroup home=/tmp
}}
namespace inbox {{
  inbox = yes
  separator = /
}}
service imap-login {{
  chroot =
  inet_listener imap {{
    port = {port}
  }}
  inet_listener imaps {{
    port = 0
  }}
}}
service stats {{
  unix_listener stats-writer {{
    mode = 0666
  }}
}}
"""


@contextlib.contextmanager
def dovecot(folder: Path, root: Path, password: str = "", settings: str = "") -> Iterator[int]:
    """Run a private Dovecot, and yield its IMAP port. `settings` are added to its configuration."""
    command = find_command("dovecot")
    assert command is not None
    for name in ("run", "state"):
        (folder / name).mkdir(parents=True)
    port = find_port(set())
    login = f"password={password}" if password else "nopassword=y"
    (folder / "dovecot.conf").write_text(DOVECOT.format(folder=folder, root=root, port=port, login=login) + settings)
    process = subprocess.Popen([command, "-F", "-c", str(folder / "dovecot.conf")])
    try:
        wait_until(lambda: listens(port), 30, f"dovecot; see {folder}/dovecot.log")
        yield port
    finally:
        process.terminate()
        process.wait(30)


def listens(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


def make_mailbox(root: Path, name: str) -> None:
    """Create a mailbox as an operator would, so that its files belong to Dovecot's group."""
    path = root / "box.test" / name
    path.mkdir(parents=True)
    shutil.chown(path, "nobody", "nogroup")
    path.chmod(0o2770)
