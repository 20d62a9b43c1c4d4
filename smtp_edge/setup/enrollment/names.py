"""Keeps the names of nodes unique. `admin.operators` grants rights by name, and PostgreSQL stores queues by name.

The names that a certificate authority has given out are recorded in a file beside ca.key, one in each line. Names are
compared without regard to case. A second file records the names that have passed to another machine, so that the
earlier holder gets no new certificate.
"""

import contextlib
import re
from collections.abc import Iterable, Mapping, Sequence
from datetime import datetime
from pathlib import Path

from cryptography import x509

from gossip.pki.certificates import BACKDATE
from gossip.pki.identity import Member
from smtp_edge.config.file_lookup import exists
from smtp_edge.config.text_files import TextFileError, read_text

FILE = "issued-names"
REPLACED_FILE = "replaced-names"
"""Each line has a name, the time of its replacement in Unix seconds, and the ids of the new node's workers."""
_NODE_ID = re.compile(r"[0-9a-f]{32}")


class NodeNames:
    """The names that an invitation must not give to a new node.

    `own` are the names of the inviting node, and `members` those of the other nodes that it knows. With `replace`, the
    names of other and earlier members may be given out again, but each only once.
    """

    def __init__(
        self,
        folder: Path,
        *,
        own: Iterable[str] = (),
        members: Iterable[str] = (),
        operators: Iterable[str] = (),
        replace: bool = False,
    ) -> None:
        self._folder = folder
        self._replace = replace
        self._members = _fold(members)
        self._operators = _fold(operators)
        self._never = _fold(own)
        """The names of the inviting node and of the nodes that have joined by this invitation."""

    def find_refusal(self, names: Iterable[str], *, chosen_by_inviter: bool) -> str:
        """Return the reason why a node and its workers cannot get these names, or an empty string if they can.

        An operator's name is given out only if the inviter has chosen exactly that name.
        """
        earlier = set() if self._replace else self._members | _read_names(self._folder)
        for name in names:
            folded = name.lower()
            if _NODE_ID.fullmatch(folded):  # admin.operators accepts both names and node ids
                return f"{name} looks like a node id; choose another name with --name"
            if folded in self._never:
                return f"the name {name} is in use; choose another with --name"
            if folded in self._operators and not chosen_by_inviter:
                return f"{name} is in admin.operators; choose another name with --name, or run `smtpmesh invite {name}`"
            if folded in earlier:
                return (
                    f"the name {name} is in use; choose another with --name, or, if this machine replaces that node, "
                    "run `smtpmesh invite --replace`"
                )
        return ""

    def record(self, names: Iterable[str]) -> None:
        """Record that these names have been given out. If the file cannot be written, they are kept only in memory."""
        given = _fold(names)
        self._never |= given
        with contextlib.suppress(OSError), (self._folder / FILE).open("a", encoding="utf-8") as file:
            file.writelines(f"{name}\n" for name in sorted(given))

    def find_replaced(self, name: str, workers: Sequence[Member], machines: Mapping[str, str]) -> set[str]:
        """Return the names, in lower case, of the members that the new node `name` and its `workers` replace.

        The old node may have had other workers. `machines` has the node of each known member, which tells the worker
        `relay-1` of `relay` from a node that is called `relay-1`.
        """
        known = {member.lower(): machine.lower() for member, machine in machines.items()}
        name = name.lower()
        all_names = {*known, *_read_names(self._folder)}
        numbered = (other for other in all_names if re.fullmatch(rf"{re.escape(name)}-\d+", other))
        old_workers = (other for other in numbered if known.get(other, name) == name)
        return {name, *_fold(worker.name for worker in workers), *old_workers}

    def record_replacement(self, replaced: Iterable[str], workers: Sequence[Member], at: datetime) -> None:
        """Record that `workers` have replaced the holders of these names. Raises OSError."""
        ids = " ".join(worker.node_id for worker in workers)
        with (self._folder / REPLACED_FILE).open("a", encoding="utf-8") as file:
            file.writelines(f"{old} {int(at.timestamp())} {ids}\n" for old in sorted(replaced))

    def is_replaced(self, member: Member) -> bool:
        """Return True if a member's name has passed to another machine since its certificate was issued.

        Raises OSError or TextFileError if the record cannot be read.
        """
        path = self._folder / REPLACED_FILE
        issued_at = x509.load_der_x509_certificate(member.certificate_der).not_valid_before_utc + BACKDATE
        last = None
        lines = read_text(path).splitlines() if exists(path) else []
        for line in lines:
            match line.split():
                case [name, unix_s, *node_ids] if name == member.name.lower() and unix_s.isdecimal() and node_ids:
                    last = unix_s, node_ids
        if last is None:
            return False
        replaced_unix_s, new_node_ids = last
        return issued_at.timestamp() <= int(replaced_unix_s) and member.node_id not in new_node_ids


def _read_names(folder: Path) -> set[str]:
    try:
        return _fold(read_text(folder / FILE).split())
    except OSError, TextFileError:
        return set()


def _fold(names: Iterable[str]) -> set[str]:
    return {name.lower() for name in names}
