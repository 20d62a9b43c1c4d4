"""Turns a transport and next hop of Postfix, such as `smtp:[mail.example.org]:587`, into smart hosts.

Each smart host gets the login, TLS level, source address and limits that Postfix would use for that next hop. These
are parameters of the transport's service in master.cf, with the prefix `smtp_` or `lmtp_`.
"""

import re
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from router.class_ids import MX_VIA
from smtp_edge.config.own_classes import NOT_IMPORTED
from smtp_edge.config.providers import PROVIDERS, recognise_host
from smtp_edge.config.values.types import PASSWORD_MECHANISMS, parse_host
from smtp_edge.tools.postfix_import.draft import Draft
from smtp_edge.tools.postfix_import.reading.lists import parse_network
from smtp_edge.tools.postfix_import.reading.parameters import Parameters
from smtp_edge.tools.postfix_import.reading.syntax import split_list
from smtp_edge.tools.postfix_import.reading.tables import Table, TableFinder, Unusable, find_value
from smtp_edge.tools.postfix_import.topics.client_tls import ClientTls

PORTS = {"smtp": 25, "lmtp": 24, "submission": 587, "submissions": 465, "smtps": 465, "ssmtp": 465, "urd": 465}
"""The port for each name of a service that Postfix may have in place of a number."""
_ADDRESS = re.compile(r"(?:\[(?:ipv6:)?(?P<literal>[^\]]+)\]|(?P<name>[^:\[\]]+))(?::(?P<port>[\w-]+))?", re.IGNORECASE)


@dataclass(frozen=True, slots=True)
class Destination:
    """Where Postfix sends some mail: a service of master.cf, and a next hop in the syntax of that service."""

    transport: str
    next_hop: str = ""

    @classmethod
    def parse(cls, text: str, transport: str = "") -> Destination:
        """Parse `transport:nexthop`. The argument `transport` is used if the text names none."""
        name, _, next_hop = text.partition(":")
        return cls(name.strip() or transport, next_hop.strip())


def parse_address(text: str, default_port: str) -> tuple[str, int, bool]:
    """Return the host and port of `host:port` or `[host]:port`, and whether it has brackets. Raises Unusable."""
    why = "it has a next hop that is not of the form host:port or [host]:port"
    address = _ADDRESS.fullmatch(text)
    if address is None:
        raise Unusable(why)
    port = parse_port((address["port"] or default_port).lower())
    if port is None:
        raise Unusable(why)
    try:
        host = parse_host(address["literal"] or address["name"])
    except ValueError:
        host = ""
    if not host:
        raise Unusable(why)
    return host.lower(), port, bool(address["literal"])


def parse_port(text: str) -> int | None:
    """Parse a port number or the name of a service. Return None if it is unknown or out of range."""
    number = int(text) if text.isdecimal() else PORTS.get(text, 0)
    return number if 0 < number < 65536 else None


class NextHops:
    """Adds the [[smart_host]] sections of an import. Destinations with equal settings share one section."""

    def __init__(self, main: Parameters, draft: Draft) -> None:
        self._main = main
        self._draft = draft
        self._vias: dict[tuple[Destination, tuple[str, ...]], list[str]] = {}
        """The `via` that was built for each destination, with the keys of a sender's own login."""
        self._passwords: dict[str, list[Table]] = {}
        """The opened password tables, by the value of the parameter that names them."""
        self.direct: dict[str, Parameters] = {}
        """The parameters of each transport that delivers to MX hosts, by its name."""

    def find_command(self, destination: Destination) -> str:
        """Return the program of a transport, such as `smtp`, `local` or `pipe`. Empty if master.cf lacks it."""
        service = self._main.find_service(destination.transport)
        return service.command if service else ""

    def build_via(self, destination: Destination, parameter: str, sender: tuple[str, ...] = ()) -> list[str]:
        """Return the `via` of a route to a destination. `parameter` is blamed if that has no translation.

        `sender` has the keys under which the password tables may have a sender's own login.
        """
        command = self.find_command(destination)
        if comment := re.search(r"[\s,]#", destination.next_hop):
            why = "Postfix took the words of a comment after a next hop for further hosts, which are left out"
            self._main.miss(parameter, f"{why}; move the comment to a line of its own")
            destination = Destination(destination.transport, destination.next_hop[: comment.start()])
        try:
            if command not in ("smtp", "lmtp"):
                raise Unusable(f"the transport {destination.transport} " + _explain_transport(command))
            if (destination, sender) not in self._vias:
                self._vias[destination, sender] = self._add_hosts(destination, command, sender)
        except Unusable as error:
            self._main.miss(parameter, f"{error}, so that mail waits in the queue for the smart host {NOT_IMPORTED}")
            return self.wait()
        return self._vias[destination, sender]

    def wait(self) -> list[str]:
        """Return the `via` for mail that must stay in the queue until the operator has given it a destination."""
        comment = (
            "Postfix delivered this mail in a way that was not taken. It waits until you replace `elsewhere` by a "
            "host, socket or sink, and is bounced if it reaches queue.lifetime_s first."
        )
        if not any(host.values["name"] == NOT_IMPORTED for host in self._draft.select("smart_host")):
            self._draft.add("smart_host", comment, {"name": NOT_IMPORTED, "elsewhere": True})
        return [NOT_IMPORTED]

    def describe_limits(self, client: Parameters, transport: str) -> dict[str, Any]:
        """Return the keys for a transport's limits for one destination, as far as the configuration sets them."""
        limits: dict[str, Any] = {}
        if name := self._find_limit(transport, "destination_concurrency_limit"):
            count = self._main.number(name) or 1000
            limits["connections_max"] = self._main.fit(name, count, 1, 1000, "connections_max")
        if name := self._find_limit(transport, "destination_recipient_limit"):
            limits["recipients_max"] = self._main.number(name)
            self._main.take(name, "recipients_max")
        for ending in ("transport_rate_delay", "destination_rate_delay"):
            name = self._find_limit(transport, ending)
            if name and self._main.seconds(name):
                limits.setdefault("limits", []).append(f"1/{self._main.seconds(name)} seconds")
                self._main.take(name, "limits")
        if client.service is not None and client.service.process_limit:
            limits["connections_max"] = min(client.service.process_limit, limits.get("connections_max", 20))
        return limits

    def list_limits(self, transport: str, endings: Sequence[str]) -> list[str]:
        """Return the parameters that set limits for a transport, such as those ending in `destination_rate_delay`."""
        return [name for ending in endings if (name := self._find_limit(transport, ending))]

    def open_passwords(self, client: Parameters, prefix: str) -> list[Table]:
        """Return the password tables of a transport. There are none if it does not log in."""
        name = f"{prefix}_sasl_password_maps"
        if not client.flag(f"{prefix}_sasl_auth_enable"):
            client.skip(f"{prefix}_sasl_auth_enable {name}", "logins at next hops are switched off")
            return []
        if client[name] not in self._passwords:
            try:
                tables = TableFinder(client, name, None).open_all()
            except Unusable:  # the reason could quote a password
                why = "the text of a table is missing, unreadable, malformed or not UTF-8, or its type is unknown"
                client.miss(name, f"{why}; set user and password_file")
                tables = []
            if any(table.entries is None for table in tables):
                client.miss(name, "passwords are not read from databases; set user and password_file")
            client.skip(f"{prefix}_sasl_auth_enable {name}", "no next hop has a password")
            self._passwords[client[name]] = tables
        return self._passwords[client[name]]

    def _find_limit(self, transport: str, ending: str) -> str:
        """Return the parameter that sets a limit for this transport or for all, or an empty string."""
        return next(filter(self._main.is_set, (f"{transport}_{ending}", f"default_{ending}")), "")

    def _add_hosts(self, destination: Destination, prefix: str, sender: tuple[str, ...]) -> list[str]:
        """Add a smart host for each next hop and fallback of a destination, and return the `via` that lists them.

        `prefix` is `smtp` or `lmtp`. A destination without a next hop is delivered to MX hosts. Raises Unusable.

        """
        client = self._main.of(self._main.find_service(destination.transport))
        if client.service is not None:
            client.take_service("its settings are in the smart hosts and routes that use it")
        hops = split_list(destination.next_hop)
        if not hops and prefix == "lmtp":
            raise Unusable(f"the transport {destination.transport} has no next hop")
        if not hops:
            self.direct[destination.transport] = client
        fallbacks = client.words("smtp_fallback_relay") if prefix == "smtp" else []
        via = [] if hops else [MX_VIA]
        for number, hop in enumerate([*hops, *fallbacks]):
            values = self._describe_host(client, prefix, hop, sender) | self.describe_limits(
                client, destination.transport
            )
            if hops and number > 0:
                values["backup"] = True
            via.append(self._add_host(hop, values))
        client.take("smtp_fallback_relay fallback_relay", "the backups in the `via` of the routes")
        return list(dict.fromkeys(via))

    def _add_host(self, hop: str, values: dict[str, Any]) -> str:
        """Return the name of the smart host with these keys. It is added unless an equal one exists."""
        given = {key: value for key, value in values.items() if value is not None}
        for host in self._draft.select("smart_host"):
            if host.values == {"name": host.values["name"], **given}:
                return str(host.values["name"])
        name = self._draft.choose_name("smart_host", given.get("host") or given["socket"].rpartition("/")[2])
        self._draft.add("smart_host", f"The next hop {hop}.", {"name": name, **given})
        return name

    def _describe_host(self, client: Parameters, prefix: str, hop: str, sender: tuple[str, ...]) -> dict[str, Any]:
        """Return the keys of the smart host for one next hop, without its limits. Raises Unusable."""
        protocol = "lmtp" if prefix == "lmtp" else None
        if protocol and hop.startswith("unix:"):
            return {"socket": client.resolve_socket(hop.removeprefix("unix:")), "protocol": protocol}
        host, port, is_literal = parse_address(hop.removeprefix("inet:"), client[f"{prefix}_tcp_port"])
        client.take(f"{prefix}_tcp_port", "smart_host.port")
        is_mail_domain = "." in host and not is_literal and not parse_network(host)
        has_mx = uses_dns(client) and is_mail_domain and protocol is None
        tls = ClientTls(client, prefix, self._draft).describe_host(hop, host)
        values = {"host": host, "port": port, "mx_lookup": has_mx or None, "protocol": protocol, **tls}
        keys = [hop, host] if has_mx else [host, hop]  # Postfix first tries the name of the server that it reached
        if sender and client.flag("smtp_sender_dependent_authentication"):
            keys = [*sender, *keys]
        login = self._describe_login(client, prefix, keys, values)
        preset = recognise_host(host)
        if preset and (login or "user" not in PROVIDERS[preset].keys):  # a preset's user would lack its password
            values = {"provider": preset, **values}
        return values | login | describe_source(client, prefix)

    def _describe_login(self, client: Parameters, prefix: str, keys: list[str], host: dict[str, Any]) -> dict[str, Any]:
        """Return the keys for the login at a smart host, which has the keys `host` so far.

        The login is the entry of the password tables for the first of `keys` that has one.

        """
        maps = f"{prefix}_sasl_password_maps"
        filter_name = f"{prefix}_sasl_mechanism_filter"
        login = find_value(self.open_passwords(client, prefix), *keys) or ""
        user, _, password = login.partition(":")
        if not user or not password:
            if login:
                client.miss(maps, f"the entry for {host['host']} is not user:password; set user and password_file")
            return {}
        allowed = [word.upper() for word in client.words(filter_name)]
        mechanisms = [name for name in PASSWORD_MECHANISMS if _is_allowed(name, allowed)]
        if not mechanisms:
            client.miss(
                filter_name, "it allows none of PLAIN, LOGIN and CRAM-MD5; for XOAUTH2 add an [[oauth]] section"
            )
            return {}
        options = f"{prefix}_sasl_{'' if host['tls'] == 'none' else 'tls_'}security_options"
        if "noplaintext" in client.words(options) and host["tls"] not in ("starttls", "implicit"):
            mechanisms = ["CRAM-MD5"]
        is_clear = _logs_in_without_tls(client, prefix, host["tls"])
        client.take(f"{prefix}_sasl_auth_enable {maps}", "smart_host.user, and password_file in the node's folder")
        client.take(f"{prefix}_sasl_security_options {options} {filter_name}", "auth_mechanisms, password_without_tls")
        return {
            "user": user,
            "password_file": self._draft.add_file(f"{host['host'].replace(':', '-')}.password", f"{password}\n"),
            "password_without_tls": is_clear or None,
            "auth_mechanisms": mechanisms if len(mechanisms) < len(PASSWORD_MECHANISMS) else None,
        }


def uses_dns(client: Parameters) -> bool:
    """Return False if a transport makes no MX lookups."""
    level = client["smtp_dns_support_level"]
    client.take("smtp_dns_support_level disable_dns_lookups", "mx_lookup of the smart hosts")
    return level != "disabled" if level else not client.flag("disable_dns_lookups")


def describe_source(client: Parameters, prefix: str) -> dict[str, Any]:
    """Return the keys for the local addresses and the EHLO name of a transport's connections."""
    helo = f"{prefix}_{'lhlo' if prefix == 'lmtp' else 'helo'}_name"
    names = (f"{prefix}_bind_address", f"{prefix}_bind_address6")
    sources = [client[name].strip("[]") for name in names if client[name]]
    interfaces = client.words("inet_interfaces")
    if not sources:  # Postfix connects from the only address on which it listens
        sources = _list_only_addresses(interfaces)
    client.take(" ".join(names), "source")
    client.take(helo, "helo")
    return {
        "source": [source for source in sources if source not in ("0.0.0.0", "::")] or None,
        "helo": client[helo] if client[helo] != client.of(None)["myhostname"] else None,
    }


def _list_only_addresses(interfaces: list[str]) -> list[str]:
    """Return each address among the words of `inet_interfaces` that is the only one of its IP version, but loopback."""
    networks = [network for network in map(parse_network, interfaces) if network is not None]
    versions = [network.version for network in networks]
    only = [network for network in networks if versions.count(network.version) == 1]
    return [str(network.network_address) for network in only if not network.is_loopback]


def _logs_in_without_tls(client: Parameters, prefix: str, tls: str) -> bool:
    """Return True if a smart host with this `tls` needs `password_without_tls` to log in where Postfix did."""
    if tls == "opportunistic":
        return "noplaintext" not in client.words(f"{prefix}_sasl_security_options")
    return tls == "none"


def _is_allowed(mechanism: str, allowed: list[str]) -> bool:
    """Return True if the words of a mechanism filter allow a mechanism. The first match decides; no words allow all."""
    for word in allowed:
        if word.lstrip("!") == mechanism or word.startswith("STATIC:"):
            return not word.startswith("!")
    return not allowed


def _explain_transport(command: str) -> str:
    """Return why a transport with this program has no equivalent, as the rest of a sentence about the transport."""
    if command in ("local", "virtual"):
        return 'writes to mailboxes (for LMTP or Maildir, see "Local mail" in `smtpmesh docs postfix`)'
    if command == "pipe":
        return "runs a program (use the exec sink)"
    return f"uses {command}(8)" if command else "is not in master.cf"
