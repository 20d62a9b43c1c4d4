"""`ldap:` tables, through the ldap3 library (ldap_table(5)). Keys are escaped as RFC 4514 and RFC 4515 demand."""

import re
import ssl
from collections.abc import Iterator
from typing import Any, NamedTuple
from urllib.parse import unquote

from smtp_edge.base.runtime.tls_context import add_certificate, create_client_context
from smtp_edge.base.tables.cf_file import CfFile, MissingChoice, fill, has_placeholder
from smtp_edge.base.tables.database import Database, import_library
from smtp_edge.base.tables.servers import LAST_TIMEOUT_S, SERVER_TIMEOUT_S
from smtp_edge.base.tables.table import LookupFailed
from smtp_edge.config.values.endpoints import is_loopback

SUCCESS = 0
"""The result code of a search that has worked (RFC 4511 section 4.1.9)."""
NO_SUCH_OBJECT = 32
"""The result code of a search whose base does not exist."""
_SCOPES = {"sub": "SUBTREE", "one": "LEVEL", "base": "BASE"}
_DEREFERENCE = {"0": "NEVER", "1": "SEARCH", "2": "FINDING_BASE", "3": "ALWAYS"}
_KINDS = ("terminal_", "leaf_", "", "special_")
"""The prefixes of `result_attribute`. An attribute that several settings name is of the first kind."""
_URL = re.compile(r"(ldap[si]?)://([^/@]*)(?:/(.*))?", re.IGNORECASE)
_ANY = "(objectClass=*)"

_Entry = dict[str, list[bytes] | None]
"""The values of each attribute of an entry in the directory."""


class _Search(NamedTuple):
    base: str
    scope: str
    condition: str
    attributes: list[str]


class Directory(Database):
    """The client of the LDAP servers that a `.cf` file describes. Raises TableError."""

    def __init__(self, settings: CfFile) -> None:
        self._library = import_library("ldap3", "ldap")
        settings.required("server_host", "localhost")
        self.server_names = _list_urls(settings)
        self.templates = [
            settings.check_template(name, settings.text(name, default))
            for name, default in (("search_base", ""), ("query_filter", "mailacceptinggeneralid=%s"))
        ]
        self._scope = _SCOPES[settings.choice("scope", _SCOPES, "sub")]
        self._dereference = _DEREFERENCE[settings.choice("dereference", _DEREFERENCE, "0")]
        self._entries_max = settings.number("size_limit", settings.number("expansion_limit", 0))
        self._depth_max = settings.number("recursion_limit", 1000, 1)
        self.silence_s = min(settings.number("timeout", SERVER_TIMEOUT_S, 1), LAST_TIMEOUT_S)
        settings.number("version", 3, 2)
        if settings.flag("chase_referrals"):
            raise settings.refuse("chase_referrals", "is not supported")
        self._kinds: dict[str, str] = {}
        for kind in _KINDS:
            for name in settings.names(f"{kind}result_attribute", "" if kind else "maildrop"):
                self._kinds.setdefault(name.lower(), kind)
        self._login = _read_login(settings)
        self._starts_tls = settings.flag("start_tls")
        self._verifies = settings.flag("tls_require_cert")
        self._tls_files = [
            settings.text(f"tls_{name}") or None for name in ("ca_cert_file", "ca_cert_dir", "cert", "key")
        ]

    @staticmethod
    def list_missing_choices(settings: CfFile) -> list[MissingChoice]:
        """Demand a word on TLS for a login at another machine, and one on the certificate wherever TLS leads there."""
        schemes = {url.partition(":")[0] for url in _list_urls(settings) if not _is_local(url)}
        missing = []
        if "ldap" in schemes and _read_login(settings) and not settings.text("start_tls"):
            missing.append(MissingChoice("start_tls", "yes", "no"))
        uses_tls = "ldaps" in schemes or ("ldap" in schemes and settings.flag("start_tls"))
        if uses_tls and not settings.text("tls_require_cert"):
            missing.append(MissingChoice("tls_require_cert", "yes", "no"))
        return missing

    def _secure(self, connection: Any, do_handshake: bool = False) -> None:
        """Take the place of `ldap3.Tls.wrap_socket`, which accepts no context and trusts what Python's default does."""
        ca, folder, certificate, key = self._tls_files
        context = create_client_context(ca, folder=folder)
        if not self._verifies:
            context.check_hostname = False
            context.verify_mode = ssl.CERT_NONE
        if certificate:
            add_certificate(context, certificate, key)
        connection.socket = context.wrap_socket(
            connection.socket, server_hostname=connection.server.host, do_handshake_on_connect=do_handshake
        )

    def connect(self, position: int) -> Any:
        library = self._library
        url = self.server_names[position]
        tls = library.Tls()
        tls.wrap_socket = self._secure
        connection = library.Connection(
            library.Server(url, tls=tls, get_info=library.NONE, connect_timeout=self.silence_s),
            *self._login,
            auto_referrals=False,
            auto_escape=False,
            check_names=False,  # ldap3 refuses names that servers accept, such as those with a blank after a comma
            read_only=True,
            receive_timeout=self.silence_s,
        )
        try:
            connection.open()
            tls_failed = self._starts_tls and not connection.start_tls()
            if tls_failed or (self._login and not connection.bind()):
                raise LookupFailed(f"STARTTLS or the login failed: {connection.last_error}")
        except Exception:
            self.discard(connection)
            raise
        return connection

    def disconnect(self, connection: Any) -> None:
        try:
            connection.unbind()
        finally:
            if connection.socket is not None:  # ldap3 leaves it open if connecting or unbinding has failed
                connection.socket.close()

    def query(self, connection: Any, key: str) -> list[str]:
        base, condition = (fill(template, key, key, _escape) or "" for template in self.templates)
        return list(self._search(connection, _Search(base, self._scope, condition, list(self._kinds)), set(), 1))

    def _search(self, connection: Any, search: _Search, seen: set[str], depth: int) -> Iterator[str]:
        """Yield the values of the entries that a search finds and those of their members, in the server's order."""
        for entry in self._fetch_entries(connection, search, is_member=depth > 1):
            for kind, value in self._select_values(entry):
                if kind != "special_":
                    yield value
                elif depth >= self._depth_max:
                    raise LookupFailed(f"groups are nested deeper than the recursion_limit of {self._depth_max}")
                elif value not in seen:
                    member = self._parse_member(value)
                    if member.attributes:
                        seen.add(value)
                        yield from self._search(connection, member, seen, depth + 1)

    def _fetch_entries(self, connection: Any, search: _Search, *, is_member: bool) -> list[_Entry]:
        """Send one search to the server, and return the entries that it finds. Raises LookupFailed."""
        base, scope, condition, attributes = search
        condition = condition if condition.startswith("(") else f"({condition})"
        connection.search(base, condition, scope, self._dereference, attributes, size_limit=self._entries_max)
        code = connection.result["result"]
        # A base that is always the same must exist. Otherwise a typing error in it would refuse every recipient.
        may_be_missing = is_member or has_placeholder(self.templates[0])
        if code != SUCCESS and not (code == NO_SUCH_OBJECT and may_be_missing):
            raise LookupFailed(f"the search failed: {connection.result['description']}")
        return [item["raw_attributes"] for item in connection.response if item["type"] == "searchResEntry"]

    def _select_values(self, entry: _Entry) -> Iterator[tuple[str | None, str]]:
        """Yield the kind and the text of those values of an entry that count (ldap_table(5)).

        Terminal attributes hide all others. Special ones, which name the members of a group, hide those for leaves.
        """
        values = [(self._find_kind(name), value) for name, raw in entry.items() for value in raw or ()]
        kinds = {kind for kind, _ in values}
        if "terminal_" in kinds:
            wanted = {"terminal_"}
        elif "special_" in kinds:
            wanted = {"", "special_"}
        else:
            wanted = {"", "leaf_"}
        for kind, value in values:
            if kind in wanted:
                yield kind, value.decode()

    def _find_kind(self, attribute: str) -> str | None:
        """Return the kind of an attribute. `mail;lang-de` also counts as `mail`."""
        return self._kinds.get(attribute.lower(), self._kinds.get(attribute.lower().partition(";")[0]))

    def _parse_member(self, member: str) -> _Search:
        """Return the search for a member, which is a distinguished name or an LDAP URL (RFC 4516)."""
        if not (url := _URL.fullmatch(member)):
            return _Search(member, "BASE", _ANY, list(self._kinds))
        base, names, scope, condition, *_ = map(unquote, (url[3] or "").split("?") + [""] * 3)
        attributes = [name for name in names.split(",") if self._find_kind(name) is not None] if names else self._kinds
        return _Search(base, _SCOPES[scope.lower() or "base"], condition or _ANY, list(attributes))


def _read_login(settings: CfFile) -> tuple[str, bytes] | tuple[()]:
    """Return the user and the password, or nothing for an anonymous client. Raises TableError."""
    binds = settings.choice("bind", ("yes", "simple", "no", "none"), "yes") in ("yes", "simple")
    user = settings.text("bind_dn")
    password = settings.text("bind_pw")
    return (user, password.encode()) if binds and user else ()  # ldap3 would normalise a text


def _list_urls(settings: CfFile) -> list[str]:
    port = settings.number("server_port", 389)
    return [_build_url(host, port, settings) for host in settings.names("server_host", "localhost")]


def _is_local(url: str) -> bool:
    scheme, _, place = url.lower().partition("://")
    return scheme == "ldapi" or is_loopback(re.sub(r":\d+$", "", place).strip("[]"))


def _build_url(host: str, port: int, settings: CfFile) -> str:
    """Return an item of `server_host` as a URL without a path. Raises TableError."""
    if "://" not in host:
        host = f"ldap://{host}" if ":" in host else f"ldap://{host}:{port}"
    if not (url := _URL.fullmatch(host)):
        raise settings.refuse("server_host", "must have hosts, or URLs such as ldaps://ldap.example.org")
    return f"{url[1].lower()}://{url[2] or 'localhost'}"


def _escape(text: str) -> str:
    """Write each special character as a backslash and its hexadecimal code, which is valid in names and filters."""
    return "".join(f"\\{ord(sign):02x}" if sign in '"#()*+,;<=>\\~' or sign <= " " else sign for sign in text)
