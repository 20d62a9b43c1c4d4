"""`ldap:` tables, through the ldap3 library (ldap_table(5)). Keys are escaped as RFC 4514 and RFC 4515 demand."""

from __future__ import annotations

import ssl
from collections.abc import Iterator, Mapping
from typing import Any
from urllib.parse import unquote

from smtp_edge.base.tables.database import (
    SERVER_TIMEOUT_S,
    Database,
    DatabaseTable,
    check_template,
    fill,
    import_library,
)
from smtp_edge.base.tables.table import LookupFailed, LookupTable
from smtp_edge.config.tables import TableError
from smtp_edge.config.values.table_names import TableName, split_names

SUCCESS, NO_SUCH_OBJECT = 0, 32
NESTING_MAX = 100
"""Most levels of groups within groups."""
_SCOPES = {"sub": "SUBTREE", "one": "LEVEL", "base": "BASE"}
_DEREFERENCE = {"0": "NEVER", "1": "SEARCH", "2": "FINDING_BASE", "3": "ALWAYS"}
_ANY = "(objectClass=*)"


class _Directory(Database):
    def __init__(self, settings: Mapping[str, str]) -> None:
        super().__init__(settings, split_names(settings.get("server_host", "localhost")))
        self._library, self._settings = import_library("ldap3", "ldap"), settings
        self._base = check_template(settings.get("search_base", ""))
        self._filter = check_template(settings.get("query_filter", "mailacceptinggeneralid=%s"))
        self._scope = _SCOPES.get(settings.get("scope", "sub").lower())
        self._bind = settings.get("bind", "yes").lower()
        if self._scope is None:
            raise TableError("scope must be sub, one or base")
        if self._bind == "sasl" or self._is_on("chase_referrals"):
            raise TableError("bind = sasl and chase_referrals = yes are not supported")
        self._results = split_names(settings.get("result_attribute", "maildrop"))
        self._special, self._terminal, self._leaf = (
            split_names(settings.get(f"{kind}_result_attribute", "")) for kind in ("special", "terminal", "leaf")
        )

    def connect(self, server: str) -> Any:
        library, settings = self._library, self._settings
        tls = library.Tls(
            local_private_key_file=settings.get("tls_key") or None,
            local_certificate_file=settings.get("tls_cert") or None,
            validate=ssl.CERT_REQUIRED if self._is_on("tls_require_cert") else ssl.CERT_NONE,
            ca_certs_file=settings.get("tls_ca_cert_file") or None,
            ca_certs_path=settings.get("tls_ca_cert_dir") or None,
        )
        port = None if ":" in server else int(settings.get("server_port", "389"))
        logs_in = self._bind not in ("no", "none") and settings.get("bind_dn")
        connection = library.Connection(
            library.Server(server, port, tls=tls, get_info=library.NONE, connect_timeout=SERVER_TIMEOUT_S),
            *((settings["bind_dn"], settings.get("bind_pw", "")) if logs_in else ()),
            auto_referrals=False,
            auto_escape=False,
            read_only=True,
            receive_timeout=SERVER_TIMEOUT_S,
        )
        connection.open()
        if (self._is_on("start_tls") and not connection.start_tls()) or (logs_in and not connection.bind()):
            reason = connection.last_error
            connection.unbind()
            raise LookupFailed(f"STARTTLS or the login failed: {reason}")
        return connection

    def disconnect(self, connection: Any) -> None:
        connection.unbind()

    def query(self, connection: Any, key: str) -> list[str]:
        base, condition = fill(self._base, key, key, _escape), fill(self._filter, key, key, _escape)
        if base is None or condition is None:
            return []
        return list(self._search(connection, (base, self._scope, condition), set(), 0))

    def _search(self, connection: Any, search: tuple[str, Any, str], seen: set[str], depth: int) -> Iterator[str]:
        """Yield the values of the entries that a base, scope and filter select, and those of their members."""
        base, scope, condition = search
        connection.search(
            base,
            condition if condition.startswith("(") else f"({condition})",
            scope,
            _DEREFERENCE.get(self._settings.get("dereference", "0"), "NEVER"),
            [*self._results, *self._special, *self._terminal, *self._leaf],
            size_limit=int(self._settings.get("size_limit", "0")),
        )
        code = connection.result["result"]
        # A base that is always the same must exist. Otherwise a typing error in it would refuse every recipient.
        if code != SUCCESS and not (code == NO_SUCH_OBJECT and (depth or "%" in self._base)):
            raise LookupFailed(f"the search failed: {connection.result['description']}")
        if depth > NESTING_MAX:
            raise LookupFailed(f"groups are nested more than {NESTING_MAX} levels deep")
        for entry in [item["raw_attributes"] for item in connection.response if item["type"] == "searchResEntry"]:
            if terminal := _read(entry, self._terminal):
                yield from terminal
                continue
            members = _read(entry, self._special)
            yield from _read(entry, self._results if members else self._results + self._leaf)
            for member in members:
                if member not in seen:
                    seen.add(member)
                    yield from self._search(connection, _parse_member(member), seen, depth + 1)

    def _is_on(self, name: str) -> bool:
        return self._settings.get(name, "no").lower() in ("yes", "true")


def open_ldap(name: TableName) -> LookupTable:
    """Open the table that a `.cf` file describes. Raises ValueError or OSError."""
    return DatabaseTable(name, _Directory)


def _read(entry: Mapping[str, list[bytes]], names: list[str]) -> list[str]:
    return [value.decode() for name in names for value in entry.get(name) or ()]


def _parse_member(member: str) -> tuple[str, str, str]:
    """Return the base, scope and filter for a member, which is a distinguished name or an LDAP URL (RFC 4516)."""
    if not member.startswith(("ldap://", "ldaps://")):
        return member, "BASE", _ANY
    base, _, scope, condition, *_ = map(unquote, f"{member}/".split("/", 3)[3].removesuffix("/").split("?") + [""] * 3)
    return base, _SCOPES[scope.lower() or "base"], condition or _ANY


def _escape(text: str) -> str:
    """Write each special character as a backslash and its hexadecimal code, which is valid in names and filters."""
    return "".join(f"\\{ord(sign):02x}" if sign in ' "#()*+,;<=>\\~' else sign for sign in text)
