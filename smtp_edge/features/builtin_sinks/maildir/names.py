"""Maps addresses to mailboxes and Maildir++ folders on disk. This module does no I/O.

Each part of an address must be usable as one path component, or else the address has no mailbox. Slashes, control
characters, a leading dot and overlong names are refused. Case is ignored, and quoted local parts are unquoted (RFC 5321
section 4.1.2).
"""

import base64
import itertools
import re
import unicodedata
from collections.abc import Iterable
from dataclasses import dataclass

from router.addresses import canonical_domain, unicode_domain, unquote

NAME_BYTES_MAX = 255
"""Most bytes in one component of a path."""
INBOX = ""
PROTECTED_FOLDERS = (
    "Sent", "Sent Items", "Sent Messages", "Drafts", "Trash", "Deleted Items", "Deleted Messages",
    "Templates", "Outbox",
)  # fmt: skip
"""The folders whose mail passes for the user's own, under the names that common mail programs give them."""
_PLACEHOLDER = re.compile(r"\{(\w*)\}")


@dataclass(frozen=True, slots=True)
class MailboxFolder:
    """The place where a message is delivered: a user's mailbox, and a Maildir++ folder in that mailbox."""

    mailbox: tuple[str, ...]
    """The components of the mailbox's path below the root folder."""
    folder: str = INBOX
    """The folder's name with dots between levels, such as `lists.python`. Empty for the inbox."""


@dataclass(frozen=True, slots=True)
class MailboxLayout:
    """The template for mailbox paths, such as `{domain}/{local}`, and the delimiter between user and folder."""

    components: tuple[str, ...]
    delimiter: str

    @classmethod
    def parse(cls, layout: str, delimiter: str) -> MailboxLayout:
        """Parse the settings `layout` and `delimiter`. Raises ValueError if one is invalid or `{local}` is missing."""
        components = tuple(layout.split("/"))
        unknown = {name for name in _PLACEHOLDER.findall(layout) if name not in ("domain", "local")}
        plain = _PLACEHOLDER.sub("x", layout)
        is_safe_path = all(map(is_name, plain.split("/"))) and not re.search(r"[{}]", plain)
        if "{local}" not in layout or unknown or not is_safe_path:
            raise ValueError(
                f"layout = {layout!r} must be a relative path with {{local}}, such as {{domain}}/{{local}}"
            )
        if delimiter and not re.fullmatch(r"[!#$%&*+=?^_|~-]", delimiter):
            raise ValueError(f"delimiter = {delimiter!r} is not a valid folder delimiter, such as +")
        return cls(components, delimiter)

    def places(self, address: str) -> list[MailboxFolder]:
        """Return the candidate mailboxes of an address: first for its whole local part, then without the extension."""
        local, _, domain = address.rpartition("@") if "@" in address else (address, "", "")
        local = unicodedata.normalize("NFC", unquote(local))
        cut = [(local, INBOX)]
        if self.delimiter and self.delimiter in local:
            user, _, folder = local.partition(self.delimiter)
            cut.append((user, folder))
        canonical = canonical_domain(domain)
        domains = dict.fromkeys((domain.lower(), canonical, unicode_domain(canonical)))
        candidates = [(self._mailbox(user.lower(), spelling), folder) for user, folder in cut for spelling in domains]
        return [MailboxFolder(mailbox, folder) for mailbox, folder in candidates if mailbox]

    def _mailbox(self, local: str, domain: str) -> tuple[str, ...]:
        """Fill in the layout, and return the components of the path, or () if one of them would not be safe."""
        if not is_name(local) or ("{domain}" in "".join(self.components) and not is_name(domain)):
            return ()
        values = {"local": local, "domain": domain}
        path = tuple(_PLACEHOLDER.sub(lambda match: values[match[1]], component) for component in self.components)
        return path if all(map(is_name, path)) else ()


def is_name(name: str) -> bool:
    """Return True if the text is safe to use as one component of a path."""
    try:
        length = len(name.encode())
    except UnicodeEncodeError:
        return False
    return 0 < length <= NAME_BYTES_MAX and name[0] != "." and not any(map(_is_forbidden, name))


def folder_name(folder: str) -> str:
    """Return the Maildir++ directory name of a folder, such as `.lists.python`, or "" if it is the inbox or invalid.

    Non-ASCII characters are written in IMAP's modified UTF-7 (RFC 3501 section 5.1.3).
    """
    if folder.lower() == "inbox" or not all(folder.split(".")) or any(map(_is_forbidden, folder)):
        return ""
    try:
        name = "." + "".join(_encode(*run) for run in itertools.groupby(folder, _is_printable))
    except UnicodeEncodeError:
        return ""
    return name if len(name) <= NAME_BYTES_MAX else ""


def is_within(folder: str, others: Iterable[str]) -> bool:
    """Return True if a folder is one of `others`, or below one. Case and a leading `INBOX.` are ignored."""
    path = _list_levels(folder)
    return any(path[: len(levels)] == levels for levels in map(_list_levels, others))


def _list_levels(folder: str) -> list[str]:
    return unicodedata.normalize("NFC", folder).casefold().removeprefix(".").removeprefix("inbox.").split(".")


def _encode(printable: bool, characters: Iterable[str]) -> str:
    text = "".join(characters)
    if printable:
        return text.replace("&", "&-")
    encoded = base64.b64encode(text.encode("utf-16-be")).decode().rstrip("=").replace("/", ",")
    return f"&{encoded}-"


def _is_printable(character: str) -> bool:
    return " " <= character <= "~"


def _is_forbidden(character: str) -> bool:
    return character == "/" or unicodedata.category(character) == "Cc"
