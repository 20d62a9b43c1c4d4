"""Parses the names of Postfix's tables, such as `regexp:/etc/postfix/senders`, without opening the tables.

The syntax is that of main.cf (Postfix's DATABASE_README). `smtp_edge.base.tables` opens the tables.
"""

import re
from dataclasses import dataclass
from typing import NamedTuple

from smtp_edge.config.values.section import show_value

TEXT_TYPES = ("hash", "btree", "lmdb", "cdb", "dbm", "sdbm", "texthash")
"""The types whose source is a text file of keys and values. That file is read, and not the index that postmap makes."""
TYPES = (
    *TEXT_TYPES, "inline", "static", "fail", "cidr", "regexp", "pcre", "unionmap", "pipemap", "tcp", "socketmap",
    "ldap", "pgsql", "mysql", "sqlite", "aliases", "unix",
)  # fmt: skip
NESTING_MAX = 10
"""Most levels of braces in a list of names."""
_TYPED = re.compile(r"(?P<type>[a-z]+):(?P<source>.+)", re.DOTALL)
_IPV6 = re.compile(r"[0-9a-fA-F:.]+(?:/\d+)?")


@dataclass(frozen=True, slots=True)
class TableName:
    """The two parts of the name of a table, `type:source`."""

    type: str
    source: str
    """A path, the address of a server, or the content itself in braces."""

    def __str__(self) -> str:
        return f"{self.type}:{'{...}' if self.source.startswith('{') else self.source}"


def is_table_name(text: str) -> bool:
    """Return True if an item of a list has the form `type:source`, and is not an IPv6 address such as `fe::1`."""
    return bool(_TYPED.fullmatch(text)) and not _IPV6.fullmatch(text)


def parse_table_name(text: str) -> TableName:
    """Parse the name of a table. An absolute path alone is a text file, and `proxy:` is ignored. Raises ValueError."""
    typed = _TYPED.fullmatch(f"texthash:{text}" if text.startswith("/") else text.removeprefix("proxy:"))
    if typed is None or "\0" in text:
        raise ValueError(f"{show_value(text)} is not a table; write it like hash:/etc/postfix/virtual")
    if typed["type"] not in TYPES:
        raise ValueError(f"tables of type {typed['type']}: are not supported; the types are {', '.join(TYPES)}")
    return TableName(typed["type"], typed["source"])


class ListItem(NamedTuple):
    """The kind of an item of a list of networks, domains or addresses."""

    is_positive: bool
    """False for an exception, which is written `!item`."""
    form: str
    """`file`, `table` or `literal`."""


def classify_item(item: str) -> ListItem:
    """Return the kind of an item of a list of networks, domains or addresses."""
    text = item.lstrip("!")
    is_positive = (len(item) - len(text)) % 2 == 0
    if text.startswith("/"):
        return ListItem(is_positive, "file")
    return ListItem(is_positive, "table" if is_table_name(text) else "literal")


def is_plain_item(item: object) -> bool:
    """Return True if an item of a list is a network or a pattern, and not an exception, a file or a table."""
    return not isinstance(item, str) or (not item.startswith("!") and classify_item(item).form == "literal")


def split_names(text: str) -> list[str]:
    """Split a list at commas and blanks, except within braces. Raises ValueError if the braces do not pair up."""
    if "{" not in text and "}" not in text:
        return text.replace(",", " ").split()
    items = [""]
    depth = 0
    for piece in re.findall(r"[{}]|[\s,]+|[^{}\s,]+", text):
        if piece == "{":
            depth += 1
        elif piece == "}":
            depth -= 1
        if not 0 <= depth <= NESTING_MAX:
            break
        if depth == 0 and (piece[0] == "," or piece[0].isspace()):
            items.append("")
        else:
            items[-1] += piece
    if depth:
        raise ValueError(f"the braces in {show_value(text)} do not pair up, or have more than {NESTING_MAX} levels")
    return [item for item in items if item]


def strip_braces(text: str) -> str:
    """Return the text inside `{ ... }` without the blanks around it. Return text without braces unchanged."""
    return text[1:-1].strip() if text.startswith("{") and text.endswith("}") else text
