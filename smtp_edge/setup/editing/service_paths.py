"""Finds the paths in a moved configuration that the service could not use, for `init --system --move`.

The service has another user than the old node. Its unit also hides the home folders, and makes most others read-only.
"""

import contextlib
import os
import shlex
import shutil
import subprocess
from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path

from smtp_edge.config.file_lookup import exists
from smtp_edge.config.setting_paths import Kind, SettingPath, list_setting_paths
from smtp_edge.config.settings import Settings
from smtp_edge.setup.editing.accounts import Account
from smtp_edge.setup.editing.old_node import LOST_AND_FOUND
from smtp_edge.setup.new_node import system_service
from smtp_edge.setup.new_node.system_service import ACCOUNT, ROOT
from smtp_edge.setup.service_access import HIDDEN_BY

HIDDEN_FOLDERS = tuple(folder for folders in HIDDEN_BY.values() for folder in folders)
"""The folders that the unit hides from the service."""
FOLDERS_OF_PACKAGES = ("/usr", "/etc")
"""No sink keeps its data below these, so a folder there is taken to be only read."""
SEARCH_PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
"""Where a service looks for a program that is named without a folder (systemd.exec(5))."""
FIRST_LINE_BYTES_MAX = 256
"""So much of a script's `#!` line does Linux read."""


@dataclass(frozen=True, slots=True)
class _Places:
    """The folders of the old node and of the service."""

    old: Path
    configuration: Path
    state: Path
    writable: tuple[Path, ...]
    """The folders that the unit does not make read-only."""


def find_unusable(moved: Settings, old_folder: Path, service: Account) -> list[str]:
    """Return a sentence for each path that the service could not use, with the setting and what to do."""
    places = _Places(old_folder, moved.sources.folder, moved.node.data_dir, _list_writable(moved.node.data_dir))
    items = [item for item in list_setting_paths(moved) if _is_path(item, old_folder)]
    with service.acting():
        faults = [(item.key, _find_fault(item, places)) for item in items]
    return list(dict.fromkeys(f"{key}: the service could not {fault}" for key, fault in faults if fault))


def _list_writable(state: Path) -> tuple[Path, ...]:
    """Ask systemd where the service may write, so that the operator's changes to the unit count."""
    shown = ""
    if exists(system_service.SYSTEMD):
        words = ["systemctl", "show", "--property=ProtectSystem,ReadWritePaths", ACCOUNT]
        shown = subprocess.run(words, capture_output=True, text=True, check=False).stdout
    values = dict(line.partition("=")[::2] for line in shown.splitlines())
    if values.get("ProtectSystem") != "strict":
        return (Path("/"),)
    return (state, *(Path(word.lstrip("-+")) for word in values.get("ReadWritePaths", "").split()))


def _is_path(item: SettingPath, old_folder: Path) -> bool:
    """Return False for text that only looks like a path, such as `/hooks/mail`, or for an argument such as `-v`."""
    if item.kind not in (Kind.ARGUMENT, Kind.OTHER):
        return True
    if not item.path.is_absolute():
        return os.path.isfile(old_folder / item.path) if item.kind is Kind.ARGUMENT else bool(item.path.parts)
    first_parts = item.path.parts[: 2 if item.kind is Kind.OTHER else 3]  # a word in other text needs more evidence
    return len(first_parts) > 1 and os.path.exists(Path(*first_parts))


def _find_fault(item: SettingPath, places: _Places) -> str:
    """Return what this process, which acts as the service, cannot do with a path and how to change that, or ""."""
    path = item.path
    if item.kind is Kind.PROGRAM and len(path.parts) == 1:
        found = shutil.which(path, path=SEARCH_PATH)
        if found is None:
            return f"find the program {path}; {_advise_place(item)}"
        return _find_fault(replace(item, path=Path(found)), places)
    if not path.is_absolute():
        return f"find {path}, because it does not start in the node's folder; {_advise_place(item)}"
    if fault := _find_bad_place(item, places):
        return fault
    if item.kind is Kind.PROGRAM:
        return _find_fault_of_program(item, places)
    if item.kind is Kind.OTHER and not os.path.exists(path):  # a sink does not create the top of its folders
        return f"find {path}; it must exist, and the user {ACCOUNT} must be allowed to enter the folders above it"
    if _is_written(item):
        folder = path.parent if item.kind is Kind.CREATED else path
        return _find_fault_of_writing(folder, places) or _find_fault_of_writing(path, places)
    try:
        needed = os.W_OK if path.is_socket() else os.R_OK
        is_allowed = not exists(path) or _may(path, needed)
    except OSError:
        is_allowed = False
    return "" if is_allowed else f"read {path}; let the user {ACCOUNT} use it and enter the folders above it"


def _find_bad_place(item: SettingPath, places: _Places) -> str:
    """Return the fault of a path that is hidden, stays in the old folder, or counts from there and was not copied."""
    verb = {Kind.FILE: "read", Kind.PROGRAM: "run"}.get(item.kind, "use")
    for path in (Path(os.path.normpath(item.path)), Path(os.path.realpath(item.path))):
        is_own = path.is_relative_to(places.configuration) or path.is_relative_to(places.state)
        if not is_own and any(map(path.is_relative_to, (str(places.old), *HIDDEN_FOLDERS))):
            return f"{verb} {path}; {_advise_place(item)}"
    is_missing = item.path.is_relative_to(places.configuration) and not os.path.lexists(item.path)
    if is_missing and item.key != "cluster.revocations":
        old = places.old / item.path.relative_to(places.configuration)
        return f"{verb} {old}, which is no file that can be copied; give the setting a path outside that folder"
    return ""


def _advise_place(item: SettingPath) -> str:
    match item.kind:
        case Kind.FILE:
            return "put a file into the node's folder, and name it by a relative path; put a socket into /run"
        case Kind.PROGRAM:
            return "install the program in /usr/local/bin, and name it by its whole path"
        case _:
            return f"move it to a place such as /srv/{ACCOUNT}/{item.path.name}, and change the setting"


def _find_fault_of_program(item: SettingPath, places: _Places) -> str:
    if not (os.path.isfile(item.path) and _may(item.path, os.X_OK)):
        return f"run {item.path}; it must exist, and the user {ACCOUNT} must be allowed to run it"
    with contextlib.suppress(OSError), item.path.open("rb") as program:
        first_line = program.readline(FIRST_LINE_BYTES_MAX)
        if first_line.startswith(b"#!/"):
            interpreter = Path(os.fsdecode(first_line[2:].split()[0]))
            if _find_bad_place(replace(item, path=interpreter), places) or not _may(interpreter, os.X_OK):
                return f"run {interpreter}, which the first line of {item.path} names; name one in /usr or /opt there"
    return ""


def _is_written(item: SettingPath) -> bool:
    """Return True if the node may write to a path. Of a plug-in's or a program's path, that can only be guessed."""
    if item.kind in (Kind.FILE, Kind.CREATED):
        return item.kind is Kind.CREATED
    if any(map(item.path.is_relative_to, (*FOLDERS_OF_PACKAGES, "/dev"))):
        return False
    if os.path.isfile(item.path):
        return item.kind is Kind.OTHER and item.path.stat().st_uid != ROOT
    return os.path.isdir(item.path) or not os.path.exists(item.path)


def _find_fault_of_writing(path: Path, places: _Places) -> str:
    """Return the fault of a file or folder to which the service must write, or which it must create."""
    steps = []
    if not all(_may(part, os.W_OK) for part in _list_parts(path)):
        existing = shlex.quote(str(path)) if os.path.exists(path) else ""
        steps.append(f"run `chown -R {ACCOUNT}: {existing}`" if existing else f"create it for the user {ACCOUNT}")
    if not any(map(Path(os.path.realpath(path)).is_relative_to, places.writable)):
        steps.append(f"add `ReadWritePaths={os.path.realpath(path)}` to [Service] with `systemctl edit {ACCOUNT}`")
    return f"write to {path}; {', and '.join(steps)}" if steps else ""


def _list_parts(path: Path) -> Iterator[Path]:
    """Yield a path and all folders below it, or else the nearest folder above it that exists."""
    yield next(place for place in (path, *path.parents) if os.path.exists(place))
    for folder, names, _ in os.walk(path):
        yield from (Path(folder, name) for name in names if name != LOST_AND_FOUND)


def _may(path: Path, mode: int) -> bool:
    return os.access(path, mode, effective_ids=True)
