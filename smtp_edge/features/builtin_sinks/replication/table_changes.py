"""The JSON format of the table changes that `replicate` sends and `applier` receives. This module does no I/O.

A message carries one JSON document, as Content-Type application/json in UTF-8 (any Content-Transfer-Encoding): one
change, or a list of at most `CHANGES_MAX`.

    {"table": "parts", "key": 7, "op": "upsert", "version": 41, "row": {"id": 7, "name": "bolt", "price": 0.25}}
    {"table": "parts", "key": 7, "op": "delete", "version": 42}

    table     a table that the receiver lists, by the name that it has there
    key       value of its key column: an integer or a text
    op        `upsert`: the row is inserted, or these columns of it are set; `delete`: it is removed
    version   0 to 2^63-1: of two changes of one key the one with the higher version counts, in whatever order they come
    row       column -> value, of columns that the receiver lists; it may leave out the key, which is above

Changes stand in the order in which they were made. Other members, other columns and values of another type are refused.
A document is signed (`Smtpmesh-Signature: sha256=HEX`, HMAC-SHA256 of its bytes with a shared secret): otherwise
anyone who can send mail could write into the table.
"""

import base64
import hashlib
import hmac
import json
import math
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from decimal import Decimal
from typing import Any

from smtp_edge.base.smtp.mime.bounded_parser import parse_message
from smtp_edge.base.smtp.mime.transfer_encoding import decode_part

HEADER_BYTES_MAX = 64 * 1024
_HEADER_END = re.compile(rb"(?:^|\n)\r?\n")
CHANGES_MAX = 1000
"""Most changes in one JSON document."""
KINDS = ("integer", "number", "text", "boolean", "json")
"""The JSON types that a replicated column can be declared to hold. Every column may also be null.

Columns of other database types, such as dates, are declared as `text`.
"""
SIGNATURE = "Smtpmesh-Signature"
_NAME = re.compile(r"[A-Za-z_][A-Za-z0-9_]{0,62}")
_INTEGER_MAX = 2**63 - 1
_SETTINGS = {"key", "columns"}
_MEMBERS = {"table", "key", "op", "version", "row"}


class Poisoned(Exception):
    """A message with table changes can never be applied to the database. The exception's text gives the reason."""


@dataclass(frozen=True, slots=True)
class ReplicatedTable:
    """The settings of a replicated table. Table and column names consist of letters, digits and `_`."""

    name: str
    """The table's name, with its schema if it has one, such as `public.parts`."""
    key: str
    """The name of the column that identifies a row."""
    columns: Mapping[str, str]
    """The kind (one of `KINDS`) of each replicated column, including the key column."""


@dataclass(frozen=True, slots=True)
class RowChange:
    """An insert, update or deletion of one row of a replicated table."""

    table: str
    key: int | str
    op: str
    """The operation: `upsert` or `delete`."""
    version: int
    row: Mapping[str, Any]
    """The values by column, including the key. For a `delete` it holds only the key."""


def parse_tables(given: Mapping[str, object]) -> dict[str, ReplicatedTable]:
    """Parse and validate the setting `tables`. Raises ValueError."""
    if not given:
        raise ValueError('tables must not be empty: { parts = { key = "id", columns = { id = "integer" } } }')
    return {name: _parse_table(name, table) for name, table in given.items()}


def _parse_table(name: str, given: object) -> ReplicatedTable:
    """Parse the settings of one table: its name, the kinds of its columns, and its key. Raises ValueError."""
    where = f"tables.{name}"
    if not all(map(_NAME.fullmatch, name.split("."))) or name.count(".") > 1:
        raise ValueError(
            f"{where}: a table's name is letters, digits and _, after its schema and a dot if it needs one"
        )
    if not isinstance(given, Mapping) or set(given) != _SETTINGS:
        raise ValueError(
            f'{where} needs `key`, a column name, and `columns`, such as {{ id = "integer", name = "text" }}'
        )
    key = given["key"]
    columns = given["columns"]
    if not isinstance(columns, Mapping) or not columns:
        raise ValueError(f"{where}.columns must not be empty")
    for column, kind in columns.items():
        if not _NAME.fullmatch(column):
            raise ValueError(f"{where}.columns: {column!r} is not a column name: use letters, digits and _")
        if kind not in KINDS:
            raise ValueError(f"{where}.columns.{column} = {kind!r} must be one of: {', '.join(KINDS)}")
    if not isinstance(key, str) or columns.get(key) not in ("integer", "text"):
        raise ValueError(f"{where}.key = {key!r} must name a column of kind integer or text")
    return ReplicatedTable(name, key, dict(columns))


# -- reading -----------------------------------------------------------------------------------------------------------


def read_document(message: bytes, secret: bytes) -> bytes:
    """Return the JSON body of a message that is signed with `secret`. Raises Poisoned."""
    header_end = _HEADER_END.search(message, 0, HEADER_BYTES_MAX)
    if header_end is None:
        raise Poisoned(f"it has no body within its first {HEADER_BYTES_MAX} bytes")
    parsed = parse_message(message[: header_end.end()], parts_max=0)
    parsed.set_payload(message[header_end.end() :])  # the parser would go through it line by line
    if parsed.get_content_type() != "application/json":
        raise Poisoned(f"it is {parsed.get_content_type()[:80]}, not application/json")
    document = decode_part(parsed)
    if not hmac.compare_digest(sign(document, secret), str(parsed.get(SIGNATURE, "")).encode()):
        raise Poisoned("its signature is missing or wrong")
    return document


def parse_changes(document: bytes, tables: Mapping[str, ReplicatedTable]) -> list[RowChange]:
    """Parse and validate the changes in a JSON document, keeping their order. Raises Poisoned."""
    try:
        decoded = json.loads(document, parse_float=Decimal, parse_constant=_refuse_constant)
    except (ValueError, RecursionError) as error:
        raise Poisoned(f"it is not JSON: {error}") from None
    items = decoded if isinstance(decoded, list) else [decoded]
    if not 1 <= len(items) <= CHANGES_MAX:
        raise Poisoned(f"it has {len(items)} changes; 1 to {CHANGES_MAX} are taken")
    changes = []
    for number, item in enumerate(items):
        try:
            changes.append(_parse_change(item, tables))
        except Poisoned as error:
            raise Poisoned(f"change {number}: {error}") from None
    return changes


def _refuse_constant(name: str) -> None:
    raise ValueError(f"{name} is no number in JSON")


def _parse_change(item: object, tables: Mapping[str, ReplicatedTable]) -> RowChange:
    """Check one change of a document against the listed tables, and return it. Raises Poisoned."""
    if not isinstance(item, dict):
        raise Poisoned("it is no object")
    if unknown := set(item) - _MEMBERS:
        raise Poisoned(f"unknown member {min(unknown)!r:.80}")
    name = item.get("table")
    op = item.get("op")
    version = item.get("version")
    table = tables.get(name) if isinstance(name, str) else None
    if table is None:
        raise Poisoned(f"unknown table {name!r:.80}")
    if op not in ("upsert", "delete"):
        raise Poisoned(f"op is upsert or delete, not {op!r:.80}")
    if type(version) is not int or not 0 <= version <= _INTEGER_MAX:
        raise Poisoned(f"version is an integer from 0, not {version!r:.80}")
    key = item.get("key")
    if key is None:
        raise Poisoned("it has no key")
    _check(table, table.key, key)
    return RowChange(table.name, key, op, version, _parse_row(table, key, op, item.get("row")))


def _parse_row(table: ReplicatedTable, key: Any, op: str, row: object) -> dict[str, Any]:
    """Check the `row` of a change, and return its values with the key. A delete has only the key. Raises Poisoned."""
    if op == "delete":
        if row is not None:
            raise Poisoned("a delete has no row")
        return {table.key: key}
    if not isinstance(row, dict):
        raise Poisoned("an upsert has a row")
    for column, value in row.items():
        if column not in table.columns:
            raise Poisoned(f"unknown column {column!r:.80} of {table.name}")
        _check(table, column, value)
    if row.get(table.key, key) != key:
        raise Poisoned(f"{table.key} in the row is not the key")
    return {**row, table.key: key}


def _check(table: ReplicatedTable, column: str, value: object) -> None:
    """Raise Poisoned unless the value is null or of the column's kind."""
    match table.columns[column]:
        case "integer":
            good = type(value) is int and -_INTEGER_MAX <= value <= _INTEGER_MAX
        case "number":
            good = type(value) in (int, Decimal) and math.isfinite(float(value))  # type: ignore[arg-type]
        case "boolean":
            good = type(value) is bool
        case "text":
            good = isinstance(value, str)
        case _:
            good = True
    if value is not None and not (good and _is_unicode(value)):
        raise Poisoned(f"{table.name}.{column} is {table.columns[column]}, which {value!r:.80} is not")


def _is_unicode(value: object) -> bool:
    """Return True if a JSON value can be encoded as UTF-8, which excludes unpaired surrogates."""
    try:
        json.dumps(value, ensure_ascii=False, default=str).encode()
    except UnicodeEncodeError, RecursionError:
        return False
    return True


# -- writing -----------------------------------------------------------------------------------------------------------


def dump(value: object) -> str:
    """Encode a value as JSON. A Decimal keeps all its digits."""
    if isinstance(value, Decimal):
        return str(value)
    return json.dumps(value, default=float)


def dump_row(row: Mapping[str, Any]) -> str:
    """Encode a row as a JSON object."""
    return "{" + ", ".join(f"{dump(column)}: {dump(value)}" for column, value in row.items()) + "}"


def dump_change(change: RowChange) -> str:
    """Encode a change as the JSON object that appears in a document."""
    row = f', "row": {dump_row(change.row)}' if change.op == "upsert" else ""
    return (
        f'{{"table": {dump(change.table)}, "key": {dump(change.key)}, "op": {dump(change.op)}, '
        f'"version": {change.version}{row}}}'
    )


def build_message(changes: Sequence[str], header: Mapping[str, str], secret: bytes) -> bytes:
    """Build a message from changes that `dump_change` has encoded. It is signed unless `secret` is empty."""
    document = ("[" + ",\n".join(changes) + "]").encode()
    fields = {
        **header,
        "MIME-Version": "1.0",
        "Content-Type": "application/json",
        "Content-Transfer-Encoding": "base64",
    }
    if secret:
        fields[SIGNATURE] = sign(document, secret).decode()
    lines = "".join(f"{name}: {value}\r\n" for name, value in fields.items()).encode()
    return lines + b"\r\n" + base64.encodebytes(document).replace(b"\n", b"\r\n")


def sign(document: bytes, secret: bytes) -> bytes:
    """Return the value of the Smtpmesh-Signature header for a document: its HMAC-SHA256 under `secret`."""
    return b"sha256=" + hmac.new(secret, document, hashlib.sha256).hexdigest().encode()
