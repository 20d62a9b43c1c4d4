"""Finds the files and sockets of Postfix that the system service of the node is not allowed to use.

The import runs as root, so its own check of the result succeeds even if the service could not start.
"""

import contextlib
import os
import pwd
import re
import subprocess
from collections.abc import Iterator
from pathlib import Path

from smtp_edge.setup.new_node.system_service import ACCOUNT, CONFIGURATION, ROOT
from smtp_edge.tools.postfix_import.draft import Draft
from smtp_edge.tools.postfix_import.report import ImportReport, Outcome

PACKAGE_KEYS = ("/etc/ssl/private/ssl-cert-snakeoil.key", "/etc/pki/tls/private/postfix.key")
"""The keys that Debian and RHEL make when Postfix is installed. Nothing renews them, so the node can use a copy."""
_PATH = re.compile(r"(?:^|(?<=[\w!]:)|(?<=!))/[^\s,{}:]+")
"""Matches an absolute path that stands alone, or after the type of a table or socket."""


def check_service_access(draft: Draft, report: ImportReport) -> None:
    """Report each path in the configuration that the service's user cannot use, if the node is the system service."""
    if os.geteuid() != ROOT or not draft.folder.is_relative_to(CONFIGURATION):
        return
    try:
        account = pwd.getpwnam(ACCOUNT)
    except KeyError:
        return
    groups = os.getgrouplist(ACCOUNT, account.pw_gid)
    _copy_package_keys(draft)
    for path in set(_list_paths([section.values for section in draft.sections])):
        is_private = path.parent.name == "private" and not os.path.isfile(path)  # the socket may not exist yet
        if not (is_private or os.path.exists(path)):
            continue
        is_file = os.path.isfile(path)
        command = ["test", "-r" if is_file else "-w", str(path)]
        result = subprocess.run(command, user=account.pw_uid, group=account.pw_gid, extra_groups=groups, check=False)
        if result.returncode != 0:
            advice = (
                f"cannot read this file; add {ACCOUNT} to the group of the file and its folder, or name a copy"
                if is_file
                else "cannot reach this socket; let its server open another one for this user, and name that"
            )
            report.record(str(path), Outcome.NOT_TAKEN, f"the user {ACCOUNT} {advice}")


def _copy_package_keys(draft: Draft) -> None:
    """Give the listeners that use one of `PACKAGE_KEYS` a copy of that key in the node's folder."""
    for listener in draft.select("listener"):
        if listener.values.get("key") in PACKAGE_KEYS:
            with contextlib.suppress(OSError, ValueError):  # then the key is reported like any other file
                listener.values["key"] = draft.add_file("self-signed.key", Path(listener.values["key"]).read_text())


def _list_paths(value: object) -> Iterator[Path]:
    """Yield the absolute paths in all texts of a value of the configuration, however deeply they are nested."""
    if isinstance(value, str):
        yield from map(Path, _PATH.findall(value))
    elif isinstance(value, dict):
        yield from _list_paths(list(value.values()))
    elif isinstance(value, list):
        for item in value:
            yield from _list_paths(item)
