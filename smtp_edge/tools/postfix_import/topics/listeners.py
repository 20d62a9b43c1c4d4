"""Translates the SMTP services of master.cf into [[listener]] sections: addresses, TLS, logins and limits."""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

from smtp_edge.config.sections.listeners import SENDMAIL, LimitsSettings
from smtp_edge.tools.postfix_import.draft import Draft
from smtp_edge.tools.postfix_import.reading.lists import parse_network, read_fixed_networks
from smtp_edge.tools.postfix_import.reading.parameters import Parameters, label_service
from smtp_edge.tools.postfix_import.reading.syntax import Service
from smtp_edge.tools.postfix_import.report import Outcome
from smtp_edge.tools.postfix_import.topics.client_tls import excludes_tls_1_2, find_certificate, has_files
from smtp_edge.tools.postfix_import.topics.domains import OwnDomains
from smtp_edge.tools.postfix_import.topics.next_hops import parse_port
from smtp_edge.tools.postfix_import.topics.restrictions import Restrictions

EVERYWHERE = ["0.0.0.0/0", "::/0"]
CONNECTIONS_MAX = 1000
"""The most connections that one client gets. It also stands for Postfix's 0, which means no limit."""
RATES = {
    "smtpd_client_connection_rate_limit": "connections_per_minute",
    "smtpd_client_message_rate_limit": "messages_per_minute",
    "smtpd_client_recipient_rate_limit": "recipients_per_minute",
    "smtpd_client_new_tls_session_rate_limit": "handshakes_per_minute",
}
"""The key of [limits] for each of Postfix's limits on the rate of a client."""
DEEP_TESTS: dict[str, tuple[dict[str, str], str]] = {
    "pipelining": ({"pipelining": "strict"}, "talking out of turn ends the session"),
    "bare_newline": ({"bare_newlines": "refuse"}, "bare line ends are refused"),
    "non_smtp_command": ({}, "only HTTP commands end the session at once"),
}
"""The keys of a listener that stand for each of postscreen's deep protocol tests, and their effect."""


@dataclass(frozen=True, slots=True)
class Entrance:
    """A service by which mail enters Postfix, with the listeners that stand for it."""

    names: list[str]
    server: Parameters
    """The parameters of smtpd(8), or of pickup(8) for mail from the `sendmail` command."""
    cleanup: Parameters
    """The parameters of the cleanup(8) service, which checks and rewrites the mail that `server` receives."""
    postscreen: Parameters | None = None
    restrictions: Restrictions | None = None
    """None for the `sendmail` command, whose mail comes without an SMTP session."""

    def omits(self, option: str) -> bool:
        """Return True if `receive_override_options` has an option, such as `no_milters`."""
        self.server.take("receive_override_options", "the listeners to which each sink applies")
        return option in self.server.words("receive_override_options")


def add_listeners(main: Parameters, own: OwnDomains, draft: Draft) -> list[Entrance]:
    """Add a listener for each address of each SMTP service."""
    entrances = []
    disabled = main.words("master_service_disable")
    main.take("master_service_disable", "these services get no listener")
    for service in main.machine.services:
        if service.kind != "inet" or service.command not in ("smtpd", "postscreen"):
            continue
        if "inet" in disabled or service.label in disabled or f"{service.name}.inet" in disabled:
            main.report.record(label_service(service), Outcome.NOT_NEEDED, "it is in master_service_disable")
        elif addresses := _list_addresses(main, service):
            entrances.append(_add_service(main, service, addresses, own, draft))
    if not entrances:
        values = {"listen": "127.0.0.1:2525", **_describe_completion(main, main, own)}
        draft.add(
            "listener", "It accepts no mail, but `sendmail` takes its settings from it.", {"name": "local", **values}
        )
    pickup = main.of(main.find_service("pickup"))
    pickup.take_service("the node picks up mail from its own `sendmail` command")
    return [*entrances, Entrance([SENDMAIL], pickup, _get_cleanup(pickup))]


def _get_cleanup(server: Parameters) -> Parameters:
    """Return the parameters of the cleanup(8) service to which a server hands its mail."""
    cleanup = server.of(server.find_service(server["cleanup_service_name"]))
    server.take("cleanup_service_name", "the sinks of the listener")
    if cleanup.service is not None and cleanup.service.overrides:
        cleanup.take_service("the sinks of the listeners that use it")
    return cleanup


def _add_service(main: Parameters, service: Service, addresses: list[str], own: OwnDomains, draft: Draft) -> Entrance:
    """Add the listeners and the restrictions of one smtpd(8) or postscreen(8) service of master.cf."""
    smtpd = main.of(service)
    postscreen = None
    if service.command == "postscreen":
        postscreen = smtpd
        smtpd = main.of(main.find_service(smtpd["smtpd_service_name"]))
        postscreen.take_service("a listener")
    smtpd.take_service("a listener")
    cleanup = _get_cleanup(smtpd)
    tls = _describe_tls(smtpd)
    auth = _add_auth(smtpd, draft, has_tls=bool(tls))
    restrictions = Restrictions(smtpd, own, draft, has_logins=auth is not None)
    values = {**tls, "auth": auth, **restrictions.describe_listener(), **_describe_proxy(postscreen or smtpd)}
    values |= _describe_syntax(smtpd, restrictions) | _describe_completion(smtpd, cleanup, own)
    values |= _describe_limits(smtpd, cleanup, draft, has_logins=auth is not None)
    if postscreen is not None and postscreen["postscreen_greet_action"] != "ignore":
        values["pipelining"] = "strict"
        values["limits"] = {
            **(values["limits"] or {}),
            "greeting_delay_s": min(60, postscreen.seconds("postscreen_greet_wait")),
        }
        postscreen.miss("postscreen_greet_action", "every client waits for the greeting, and not only unknown ones")
    if postscreen is not None:
        values |= _describe_deep_tests(postscreen)
    names = []
    for address in addresses:
        port = service.name.rpartition(":")[2]
        wanted = f"port-{port}" if port.isdecimal() else port
        if address.startswith("["):
            wanted += "-ipv6"
        names.append(draft.choose_name("listener", wanted))
        draft.add(
            "listener", f"The service {service.name} of master.cf.", {"name": names[-1], "listen": address, **values}
        )
    restrictions.add_sink(values, names)
    return Entrance(names, smtpd, cleanup, postscreen, restrictions)


def _list_addresses(main: Parameters, service: Service) -> list[str]:
    """Return the addresses with port on which a service listens."""
    host, _, port = service.name.rpartition(":")
    number = parse_port(port)
    if number is None:
        main.report.record(label_service(service), Outcome.NOT_TAKEN, "its port is unknown, so it has no listener")
        return []
    versions = _read_ip_versions(main)
    words = [host] if host else main.words("inet_interfaces")
    usable = []
    for word in words:
        addresses = list(_resolve(main, word))
        why = f"the address of {word} is unknown; add a listener for it"
        if not addresses and host:
            main.report.record(label_service(service), Outcome.NOT_TAKEN, why)
        elif not addresses:
            main.miss("inet_interfaces", why)
        usable += [address for address in addresses if (6 if ":" in address else 4) in versions]
    main.take("inet_interfaces", "listener.listen")
    return [f"[{address}]:{number}" if ":" in address else f"{address}:{number}" for address in dict.fromkeys(usable)]


def _read_ip_versions(main: Parameters) -> set[int]:
    """Return the IP versions on which Postfix listens. `all` includes IPv6 only if the machine has it."""
    protocols = main.words("inet_protocols")
    versions = set()
    if "ipv4" in protocols or "all" in protocols:
        versions.add(4)
    if "ipv6" in protocols or ("all" in protocols and main.machine.has_ipv6):
        versions.add(6)
    main.take("inet_protocols", "listener.listen")
    return versions


def _resolve(main: Parameters, word: str) -> Iterator[str]:
    """Yield the IP addresses that a word of `inet_interfaces`, or the host of a service, stands for."""
    if word.lower() == "all":
        yield from ("0.0.0.0", "::")
    elif word.lower() == "loopback-only":
        yield from ("127.0.0.1", "::1")
    elif (network := parse_network(word)) is not None:
        yield str(network.network_address)
    else:
        yield from main.machine.resolve(word)


def _describe_tls(smtpd: Parameters) -> dict[str, Any]:
    """Return the TLS keys of a listener. There are none if it offers no TLS."""
    level = _read_tls_level(smtpd)
    is_implicit = smtpd.flag("smtpd_tls_wrappermode")
    smtpd.take("smtpd_tls_security_level smtpd_tls_wrappermode", "listener.tls")
    lacks_starttls = level == "none" or (level == "may" and _discards(smtpd, "starttls"))
    if lacks_starttls and not is_implicit:
        return {}
    is_optional = level == "may" and not is_implicit
    certificate, key = find_certificate(smtpd, "smtpd")
    if certificate is None or not has_files(smtpd, certificate, key):
        _report_missing_certificate(smtpd, is_named=certificate is not None, is_optional=is_optional)
        if is_optional:  # Postfix also goes on without TLS
            return {}
    protocols = "smtpd_tls_protocols" if is_optional else "smtpd_tls_mandatory_protocols"
    needs_tls_1_3 = excludes_tls_1_2(smtpd[protocols])
    if needs_tls_1_3:
        smtpd.take(protocols, "listener.tls_version_min")
    return {
        "tls": "implicit" if is_implicit else "starttls",
        "tls_required": None if is_optional or is_implicit else True,
        "tls_version_min": "1.3" if needs_tls_1_3 else None,
        "certificate": certificate,
        "key": key,
    }


def _read_tls_level(smtpd: Parameters) -> str:
    """Return the TLS level of a service. Without `smtpd_tls_security_level`, the older switches give it."""
    level = smtpd["smtpd_tls_security_level"].lower()
    if level:
        smtpd.skip("smtpd_use_tls smtpd_enforce_tls", "smtpd_tls_security_level overrides it")
        return level
    smtpd.take("smtpd_use_tls smtpd_enforce_tls", "listener.tls")
    if smtpd.flag("smtpd_enforce_tls"):
        return "encrypt"
    return "may" if smtpd.flag("smtpd_use_tls") else "none"


def _report_missing_certificate(smtpd: Parameters, *, is_named: bool, is_optional: bool) -> None:
    """Report that a service has no usable certificate. `is_optional` says that it also works without TLS."""
    names = ("smtpd_tls_chain_files", "smtpd_tls_cert_file", "smtpd_tls_eccert_file")
    name = next((name for name in names if smtpd[name]), "smtpd_tls_cert_file")
    if not is_optional:
        smtpd.miss(name, "the certificate or its key is missing; the node does not start without them")
        return
    smtpd.skip(name, "the certificate or its key is missing, so Postfix has no TLS either")
    if is_named and smtpd.machine.copies is not None:
        smtpd.miss(name, "the listener offers neither TLS nor logins; add the certificate and key to the copies")


def _add_auth(smtpd: Parameters, draft: Draft, *, has_tls: bool) -> str | None:
    """Return the name of the [[auth]] section that checks the passwords of a service, if there can be one."""
    related = "smtpd_sasl_auth_enable smtpd_sasl_type smtpd_sasl_path smtpd_tls_auth_only"
    if not smtpd.flag("smtpd_sasl_auth_enable") or _discards(smtpd, "auth"):
        smtpd.skip(related, "clients do not log in")
        return None
    if smtpd["smtpd_sasl_type"] != "dovecot" or not has_tls:
        why = "Cyrus SASL is not supported; list the users in auth_users" if has_tls else "logins need TLS"
        smtpd.miss("smtpd_sasl_auth_enable", f"{why}. Until then nobody can log in")
        smtpd.skip(related, "clients do not log in")
        return None
    path = smtpd["smtpd_sasl_path"].removeprefix("unix:")
    if path.startswith("inet:") or smtpd["smtpd_sasl_exceptions_networks"]:
        name = "smtpd_sasl_path" if path.startswith("inet:") else "smtpd_sasl_exceptions_networks"
        smtpd.miss(name, "Dovecot is asked through a Unix socket and for all clients, so nobody can log in")
        return None
    smtpd.take(related, "[[auth]]; the node's user needs access to Dovecot's socket")
    _report_login_differences(smtpd)
    values = {"use": "dovecot", "path": smtpd.resolve_socket(path)}
    for section in draft.select("auth"):
        if section.values["path"] == values["path"]:
            return str(section.values["name"])
    name = draft.choose_name("auth", "dovecot")
    draft.add("auth", "", {"name": name, **values})
    return name


def _report_login_differences(smtpd: Parameters) -> None:
    """Report the ways to log in that Postfix offered and the node does not."""
    needs_tls = (
        smtpd.flag("smtpd_tls_auth_only")
        or smtpd["smtpd_tls_security_level"] == "encrypt"
        or smtpd.flag("smtpd_tls_wrappermode")
    )
    if not needs_tls:
        smtpd.miss("smtpd_tls_auth_only", "clients can log in only with TLS, unless they are in legacy_networks")
    name = "smtpd_sasl_tls_security_options"
    if "noplaintext" in smtpd.words(name):
        smtpd.miss(name, "the node offers only PLAIN and LOGIN; CRAM-MD5 would need passwords in the clear")


def _describe_proxy(server: Parameters) -> dict[str, Any]:
    """Return the key of a listener that makes it expect the PROXY protocol, if the service does."""
    name = f"{server.service.command if server.service else 'smtpd'}_upstream_proxy_protocol"
    server.take(name, "listener.proxy_networks; narrow that to your load balancers")
    return {"proxy_networks": EVERYWHERE if server[name] else None}


def _describe_syntax(smtpd: Parameters, restrictions: Restrictions) -> dict[str, Any]:
    """Return the keys of a listener that say which extensions it offers, and how strictly it reads SMTP."""
    is_strict = smtpd.flag("smtpd_forbid_unauth_pipelining") or "reject_unauth_pipelining" in restrictions.elsewhere
    smtpd.take("smtpd_forbid_unauth_pipelining", "listener.pipelining")
    smtpd.take("smtpd_forbid_bare_newline smtpd_forbid_bare_newline_exclusions", "listener.bare_newlines")
    smtpd.take("strict_rfc821_envelopes", "listener.syntax")
    if smtpd["smtpd_forbid_bare_newline"] == "reject" and smtpd["smtpd_forbid_bare_newline_exclusions"]:
        smtpd.miss("smtpd_forbid_bare_newline", "bare line ends are refused from all clients, without exclusions")
    smtpd.take("smtputf8_enable", "listener.smtputf8")
    if _discards(smtpd, "8bitmime") or (
        _discards(smtpd, "starttls") and smtpd["smtpd_tls_security_level"] == "encrypt"
    ):
        smtpd.miss(
            "smtpd_discard_ehlo_keywords", "8BITMIME is always offered, and so is STARTTLS where TLS is required"
        )
    return {
        "smtputf8": None if smtpd.flag("smtputf8_enable") and not _discards(smtpd, "smtputf8") else False,
        "dsn": False if _discards(smtpd, "dsn") else None,
        "syntax": "strict" if smtpd.flag("strict_rfc821_envelopes") else "lenient",
        "pipelining": "strict" if is_strict else "lenient",
        "bare_newlines": "refuse" if smtpd["smtpd_forbid_bare_newline"] == "reject" else "normalise",
    }


def _discards(smtpd: Parameters, keyword: str) -> bool:
    """Return True if `smtpd_discard_ehlo_keywords` switches off an extension."""
    name = "smtpd_discard_ehlo_keywords"
    smtpd.take(name, "the listener leaves out DSN, SMTPUTF8, STARTTLS and AUTH if named")
    return keyword in map(str.lower, smtpd.words(name))


def _describe_deep_tests(postscreen: Parameters) -> dict[str, Any]:
    """Return the keys of a listener that refuse what the tests of postscreen(8) after the greeting refuse."""
    keys: dict[str, Any] = {}
    for test, (stricter, effect) in DEEP_TESTS.items():
        switch = f"postscreen_{test}_enable"
        action = f"postscreen_{test}_action"
        postscreen.skip(f"{switch} {action}", "postscreen refuses nobody with it")
        if postscreen.flag(switch) and postscreen[action] != "ignore":
            keys |= stricter
            postscreen.miss(switch, f"{effect}, also for known clients; new clients need not come a second time")
        elif postscreen.flag(switch):
            postscreen.miss(switch, "new clients need not come a second time")
    return keys


def _describe_completion(smtpd: Parameters, cleanup: Parameters, own: OwnDomains) -> dict[str, Any]:
    """Return the keys of a listener that say how it completes addresses and headers."""
    cleanup.take("always_add_missing_headers", "listener.add_missing_headers")
    smtpd.take("local_header_rewrite_clients", "headers are completed for clients that may relay")
    main = smtpd.of(None)
    main.take("append_dot_mydomain mydomain", "listener.parent_domain")
    if main["remote_header_rewrite_domain"].lower() not in ("", own.origin):
        main.miss("remote_header_rewrite_domain", "header addresses are completed with myorigin, or not at all")
    main.take("remote_header_rewrite_domain", "listener.origin_domain")
    adds_headers = cleanup.flag("always_add_missing_headers") or bool(smtpd["local_header_rewrite_clients"])
    dropped = {name.lower() for name in cleanup.words("message_drop_headers")}
    if dropped - {"bcc", "resent-bcc", "content-length", "return-path"}:
        cleanup.miss("message_drop_headers", "only Bcc is removed; name others in `remove` of a header_checks sink")
    cleanup.take("message_drop_headers", "listener.remove_bcc")
    return {
        "origin_domain": own.origin,
        "parent_domain": main["mydomain"] if main.flag("append_dot_mydomain") else None,
        "add_missing_headers": adds_headers or None,
        "remove_bcc": None if "bcc" in dropped else False,
    }


def _describe_limits(smtpd: Parameters, cleanup: Parameters, draft: Draft, *, has_logins: bool) -> dict[str, Any]:
    """Return the keys of a listener that limit messages and clients, with its table `limits`."""
    size_bytes = min(parameters.number("message_size_limit") or 1024**4 for parameters in (smtpd, cleanup))
    cleanup.take("message_size_limit", "listener.size_bytes_max")
    keys: dict[str, Any] = {
        "size_bytes_max": smtpd.fit("message_size_limit", size_bytes, 1024, 1024**4, "listener.size_bytes_max")
    }
    name = "smtpd_recipient_limit"
    if smtpd.is_set(name):
        keys["recipients_max"] = smtpd.fit(name, smtpd.number(name), 1, 50_000, "listener.recipients_max")
    name = "smtpd_timeout"
    if smtpd.is_set(name):
        keys["idle_timeout_s"] = smtpd.fit(name, smtpd.seconds(name), 1, 86400, "listener.idle_timeout_s")
    name = "smtpd_client_connection_count_limit"
    keys["connections_per_client_max"] = min(smtpd.number(name) or CONNECTIONS_MAX, CONNECTIONS_MAX)
    smtpd.take(name, "listener.connections_per_client_max")

    limits = _describe_session_limits(smtpd, cleanup) | _describe_rates(smtpd, has_logins=has_logins)
    name = "smtpd_client_event_limit_exceptions"
    exempt = read_fixed_networks(smtpd, name if smtpd[name] != smtpd["mynetworks"] else "mynetworks", draft)
    smtpd.take(f"{name} smtpd_client_connection_limit_exceptions", "limits.exempt_networks")
    limits_clients = keys["connections_per_client_max"] < CONNECTIONS_MAX or limits.keys() & RATES.values()
    if exempt and limits_clients:
        limits["exempt_networks"] = exempt
    return keys | {"limits": limits or None}


def _describe_session_limits(smtpd: Parameters, cleanup: Parameters) -> dict[str, Any]:
    """Return the keys of `limits` that bound one message or session, as far as the configuration sets them."""
    limits = {}
    for parameters, name, key, lowest, highest in (
        (cleanup, "hopcount_limit", "hops_max", 5, 500),
        (cleanup, "header_size_limit", "header_bytes_max", 1024, 16 * 1024**2),
        (smtpd, "smtpd_hard_error_limit", "bad_commands_max", 1, 1000),
        (smtpd, "smtpd_junk_command_limit", "idle_commands_max", 5, 100_000),
    ):
        if parameters.is_set(name):
            limits[key] = parameters.fit(name, parameters.number(name), lowest, highest, f"limits.{key}")
    return limits


def _describe_rates(smtpd: Parameters, *, has_logins: bool) -> dict[str, Any]:
    """Return the keys of `limits` that bound the rates of one client, converted from Postfix's unit of time."""
    limits = {}
    unit_s = smtpd.of(None).seconds("anvil_rate_time_unit") or 1
    for name, key in RATES.items():
        smtpd.skip(name, "it sets no limit")
        if count := smtpd.number(name):
            limits[key] = smtpd.fit(name, count * 60 // unit_s, 1, 10_000_000, f"limits.{key}")
            if unit_s != 60:
                smtpd.miss("anvil_rate_time_unit", "rates are converted to a minute, so bursts must be smaller")
    name = "smtpd_client_auth_rate_limit"
    smtpd.skip(name, "it limits no logins")
    if has_logins and (count := smtpd.number(name)):
        hourly = max(1, min(count, count * 3600 // unit_s, LimitsSettings().auth_failures_per_client))
        limits["auth_failures_per_client"] = hourly
        smtpd.miss(name, f"a client may give {hourly} wrong passwords an hour, and right ones are not limited")
    return limits
