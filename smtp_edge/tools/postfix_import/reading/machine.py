"""Gathers what the translation needs to know about a Postfix server: its parameters, services, files and addresses.

This is the only module of the import that reads files, runs `postconf` and `postmap`, or resolves names.
"""

import codecs
import os
import pwd
import re
import shutil
import socket
import subprocess
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

from smtp_edge.config.file_lookup import is_file
from smtp_edge.config.text_files import COMMENT_LINE, TextFileError, decode_text
from smtp_edge.tools.postfix_import.reading.defaults import DEFAULTS, STANDARD_SERVICES
from smtp_edge.tools.postfix_import.reading.syntax import PostfixError, Service, parse_main, parse_master

USUAL_FOLDER = Path("/etc/postfix")
FILE_BYTES_MAX = 64 * 1024 * 1024
"""The size of the largest file that the import reads into memory."""
COMMAND_TIMEOUT_S = 60
"""How long `postconf` or `postmap` may run before the import gives up."""
_COMMAND_FOLDERS = "/usr/sbin:/usr/local/sbin"
"""Where the commands of Postfix usually are. Ordinary users do not have these folders in their PATH."""


class Account(NamedTuple):
    """An entry of /etc/passwd."""

    user_id: int
    home: str


@dataclass(frozen=True, slots=True)
class Machine:
    """The configuration of one Postfix instance, with access to the files that it names."""

    main: Mapping[str, str]
    """The parameters that main.cf sets, unexpanded."""
    services: Sequence[Service]
    defaults: Mapping[str, str] = field(default_factory=lambda: DEFAULTS)
    copies: Path | None = None
    """The folder with the copy of main.cf. None if Postfix is installed here, so that paths mean what they say."""
    has_master: bool = True
    """False if the copies lack master.cf, so that `services` are those of a new installation."""
    has_ipv6: bool = True

    def locate(self, path: str) -> str | None:
        """Return where the file that Postfix knows as `path` is on this machine, or None if it is missing."""
        return next((str(place) for place in self._list_places(Path(path)) if _exists(place)), None)

    def read(self, path: str) -> str:
        """Return the text of a file that Postfix knows as `path`. Raises PostfixError."""
        place = self.locate(path)
        if place is None:
            raise PostfixError(f"{path} is missing" + (" from the copies" if self.copies else ""))
        return _read(Path(place))

    def dump(self, table: str) -> str | None:
        """Return the entries of an indexed table, as `postmap -s` prints them, or None if that is not possible."""
        try:
            return _run("postmap", "-s", table) if self.copies is None else None
        except PostfixError:
            return None

    def is_stale(self, path: str) -> bool:
        """Return True if the source of an installed table was edited after `postmap` had indexed it."""
        if self.copies is not None or not _exists(Path(path)):
            return False
        indexes = [Path(f"{path}.{suffix}") for suffix in ("db", "lmdb", "cdb")]
        indexed_at = [index.stat().st_mtime for index in indexes if _exists(index)]
        return bool(indexed_at) and max(indexed_at) + 1 < Path(path).stat().st_mtime

    def list_accounts(self) -> dict[str, Account]:
        """Return the accounts by their names in lower case. There are none if the copies lack /etc/passwd."""
        if self.copies is None:
            return {entry.pw_name.lower(): Account(entry.pw_uid, entry.pw_dir) for entry in pwd.getpwall()}
        try:
            rows = [line.split(":") for line in self.read("/etc/passwd").split("\n")]
        except PostfixError:
            return {}
        accounts = {}
        for row in rows:
            match row:
                case [name, _, user_id, _, _, home, *_] if re.fullmatch(r"[0-9]{1,10}", user_id):
                    accounts[name.lower()] = Account(int(user_id), home)
        return accounts

    def resolve(self, name: str) -> list[str]:
        """Return the IP addresses of a host name. For copies nothing is looked up, since this is another machine."""
        if name.lower() in ("localhost", "localhost.localdomain"):
            return ["127.0.0.1", "::1"]
        if name.lower() in ("ip6-localhost", "ipv6-localhost", "localhost6"):
            return ["::1"]
        if self.copies is not None:
            return []
        try:
            answers = socket.getaddrinfo(name, None, type=socket.SOCK_STREAM)
        except OSError, UnicodeError:
            return []
        return list(dict.fromkeys(str(address[0]) for *_, address in answers))

    def _list_places(self, path: Path) -> list[Path]:
        """Return where a file of Postfix may be on this machine, the most likely place first.

        Among copies, /etc/postfix/a may be at etc/postfix/a, at postfix/a or at a.

        """
        if self.copies is None or path.is_relative_to(self.copies):
            return [path]
        inner = path.parts[1:] if path.is_absolute() else path.parts
        places = [self.copies.joinpath(*inner[start:]) for start in range(len(inner))]
        if self.copies.parts[-2:] == USUAL_FOLDER.parts[-2:]:
            places.insert(0, self.copies.parents[1].joinpath(*inner))
        # This machine may have the same certificates, but its /etc/aliases and /etc/postfix are not the server's.
        is_servers_own = path.parent == USUAL_FOLDER.parent or path.is_relative_to(USUAL_FOLDER)
        if path.is_absolute() and not is_servers_own:
            places.append(path)
        return places


def read_installation(folder: Path | None = None) -> Machine:
    """Ask `postconf` about the Postfix of this machine, or about its instance in `folder`. Raises PostfixError."""
    instance = ["-c", str(folder.absolute())] if folder else []
    defaults = {**DEFAULTS, **parse_main(_run("postconf", *instance, "-d"))}
    computed = ("config_directory", "myhostname", "mydomain", "mynetworks")  # `-d` ignores what these depend on
    defaults |= parse_main(_run("postconf", *instance, *computed))
    file = Path(defaults["config_directory"]) / "main.cf"
    main = parse_main(_read(file))  # `postconf -n` omits unknown parameters
    if file.read_bytes().startswith(codecs.BOM_UTF8):
        raise PostfixError(f"{file} begins with a byte-order mark, so Postfix ignores its first line; remove the mark")
    return Machine(main, parse_master(_run("postconf", *instance, "-M")), defaults, has_ipv6=_has_ipv6())


def read_copies(source: Path) -> Machine:
    """Read a copy of main.cf, of its folder, or of a tree that contains etc/postfix. Raises PostfixError."""
    source = source.resolve()
    candidates = [source / "main.cf", source / "postfix/main.cf", source / "etc/postfix/main.cf"]
    file = next(filter(_exists, candidates), None) if os.path.isdir(source) else source
    if file is None:
        raise PostfixError(f"{source} has no main.cf")
    master = file.with_name("master.cf")
    services = parse_master(_read(master) if _exists(master) else STANDARD_SERVICES)
    defaults = {**DEFAULTS, "myhostname": socket.gethostname()}
    return Machine(parse_main(_read(file)), services, defaults, file.parent, _exists(master), _has_ipv6())


def _read(path: Path) -> str:
    """Return the text of a file. Lines of comment may have any encoding, as for Postfix."""
    try:
        if not is_file(path) or path.stat().st_size > FILE_BYTES_MAX:
            raise PostfixError(f"{path} is not a file of at most {FILE_BYTES_MAX // 1024**2} MiB")
        return decode_text(path.read_bytes(), COMMENT_LINE)
    except OSError as error:
        raise PostfixError(f"{path} cannot be read: {error.strerror}") from error
    except TextFileError as error:
        raise PostfixError(f"{path} {error}") from error


def _exists(path: Path) -> bool:
    """Return True if a path exists, or if it may exist in a folder that this user cannot enter."""
    try:
        path.stat()  # `exists` would hide the refusal
    except PermissionError:
        return True
    except OSError, ValueError:
        return False
    return True


def _run(command: str, *arguments: str) -> str:
    """Run a command of Postfix and return its output. Raises PostfixError."""
    program = shutil.which(command) or shutil.which(command, path=_COMMAND_FOLDERS)
    if program is None:
        raise PostfixError(f"{command} is not installed; name a folder with copies of main.cf, master.cf and the maps")
    try:
        done = subprocess.run([program, *arguments], capture_output=True, timeout=COMMAND_TIMEOUT_S, check=False)
    except (OSError, subprocess.TimeoutExpired) as error:
        raise PostfixError(f"{command} failed: {error}") from error
    if done.returncode:  # the warnings before the last line, and the text that it quotes, may contain passwords
        reason = done.stderr.decode(errors="replace").strip().rpartition("\n")[2].partition(': "')[0]
        raise PostfixError(reason or f"{command} failed")
    return done.stdout.decode(errors="replace")


def _has_ipv6() -> bool:
    try:
        with socket.socket(socket.AF_INET6) as probe:
            probe.bind(("::1", 0))
    except OSError:
        return False
    return True
