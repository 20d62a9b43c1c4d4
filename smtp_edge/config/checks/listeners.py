"""Finds errors and doubtful settings in the [[listener]], [[auth]], [limits] and [[access]] sections."""

from collections.abc import Iterator, Mapping, Sequence
from functools import lru_cache
from ipaddress import ip_network

from router.patterns import ADDRESSES, DOMAINS, EVERYTHING, PatternSet
from smtp_edge.config.access_conditions import AccessConditions
from smtp_edge.config.routes import lets_clients_relay
from smtp_edge.config.sections.listeners import AccessSettings, AuthSettings, LimitsSettings, ListenerSettings
from smtp_edge.config.values.endpoints import IMPLICIT_TLS_PORT, Endpoint
from smtp_edge.config.values.networks import parse_address
from smtp_edge.config.values.problem import Problem
from smtp_edge.config.values.table_names import is_plain_item
from smtp_edge.config.values.types import NetworkItem

OPEN_PREFIX = 0
"""Prefix length of the network that contains every address."""
LINE_BYTES_MIN = 1000
"""The line length that every server has to accept (RFC 5321 section 4.5.3.1.6)."""
FAMILY = {"reject": "5", "defer": "4"}
"""The first digit of the reply code and of the enhanced status code, for each action that refuses."""


def find_problems(
    listeners: Sequence[ListenerSettings], auths: Sequence[AuthSettings], rules: Sequence[AccessSettings]
) -> Iterator[Problem]:
    """Yield the errors in the [[listener]], [[auth]] and [[access]] sections."""
    for number, listener in enumerate(listeners):
        yield from _check_tls(f"listener[{number}]", listener)
        yield from _check_auth(f"listener[{number}]", listener)
        yield from _check_trust(f"listener[{number}]", listener)
    for number, auth in enumerate(auths):
        if auth.use in ("file", "dovecot") and auth.path is None:
            what = "the users file" if auth.use == "file" else "Dovecot's socket, usually /run/dovecot/auth-client"
            yield Problem(f"auth[{number}].path", f'is required with use = "{auth.use}": {what}')
    for number, rule in enumerate(rules):
        yield from _check_rule(f"access[{number}]", rule)
        yield from _check_users(f"access[{number}]", rule, listeners)
    yield from _check_reach(rules)


def find_warnings(
    listeners: Sequence[ListenerSettings],
    auths: Sequence[AuthSettings],
    rules: Sequence[AccessSettings],
    limits: LimitsSettings,
    *,
    has_webhooks: bool,
) -> Iterator[str]:
    """Yield a warning for each listener, AUTH or access setting that works, but probably not as intended."""
    for listener in listeners:
        takes_reports = has_webhooks and listener.protocol == "http"
        if not (lets_clients_relay(listener) or listener.relay_domains or takes_reports):
            yield f"{_name(listener)} accepts no mail: set allow_networks, relay_domains or auth_users"
        yield from _warn_listener(listener, limits.overridden_by(listener.limits))
    used = {listener.auth for listener in listeners}
    for auth in auths:
        if auth.name not in used:
            yield f"[[auth]] {auth.name} is not used by any listener"
    yield from _warn_reach(rules)
    closed = {
        item.name: PatternSet.parse(DOMAINS, item.relay_domains)
        for item in listeners
        if not (lets_clients_relay(item) or item.uses_tables)
    }
    for number, rule in enumerate(rules):
        yield from _warn_exceptions(f"access[{number}]", rule)
        if rule.action == "permit" and rule.recipient and not rule.user:
            yield from _warn_permit(f"access[{number}]", rule, listeners, closed)


# -- listeners ---------------------------------------------------------------------------------------------------------


def _check_tls(key: str, listener: ListenerSettings) -> Iterator[Problem]:
    if listener.protocol == "http" and listener.tls == "starttls":
        yield Problem(f"{key}.tls", 'HTTP has no STARTTLS; set "implicit" for HTTPS')
    if listener.tls != "none" and listener.certificate is None:
        yield Problem(f"{key}.certificate", f'is required with tls = "{listener.tls}": a PEM file')
    if listener.tls == "none" and listener.certificate is not None:
        yield Problem(f"{key}.tls", 'is "none", so the certificate would not be used; set "starttls" or "implicit"')
    if listener.key is not None and listener.certificate is None and listener.tls == "none":
        yield Problem(f"{key}.key", "has no effect without certificate")
    if listener.tls_required and listener.tls != "starttls":
        yield Problem(
            f"{key}.tls_required", 'applies to tls = "starttls" only; with "implicit" every session is encrypted'
        )


def _check_auth(key: str, listener: ListenerSettings) -> Iterator[Problem]:
    """Check that a listener's keys for logins fit together, and that passwords can be sent to it."""
    offers_login = _offers_login(listener)
    refuses_passwords = listener.tls == "none" and not listener.legacy_networks
    for name in ("auth_users", "auth", "auth_any_password"):
        if getattr(listener, name) and refuses_passwords:
            tls = "implicit" if listener.protocol == "http" else "starttls"
            text = f'needs TLS, because passwords are not accepted unencrypted; set tls = "{tls}", or list old devices'
            yield Problem(f"{key}.{name}", f"{text} in legacy_networks")
    if listener.auth and listener.auth_users is not None:
        yield Problem(f"{key}.auth", "cannot be combined with auth_users")
    if listener.auth_required and not offers_login:
        yield Problem(f"{key}.auth_required", "would refuse every client: neither auth nor auth_users is set")
    if listener.auth_required and listener.auth_any_password:
        yield Problem(
            f"{key}.auth_any_password", "cannot be combined with auth_required, as such a login grants nothing"
        )
    if listener.senders is not None and not offers_login:
        yield Problem(f"{key}.senders", "has no effect without auth or auth_users")


def _offers_login(listener: ListenerSettings) -> bool:
    return bool(listener.auth or listener.auth_users)


def _check_trust(key: str, listener: ListenerSettings) -> Iterator[Problem]:
    """Report `relay_domains` that make a listener an open relay, and a node-wide limit in a listener's own limits."""
    if EVERYTHING in map(DOMAINS.parse, filter(is_plain_item, listener.relay_domains)):
        text = '"*" would make this an open relay; list your own domains, or trusted clients in allow_networks'
        yield Problem(f"{key}.relay_domains", text)
    if any(item.startswith("static:") for item in listener.relay_domains):
        yield Problem(f"{key}.relay_domains", "a static: table has every domain, and would make this an open relay")
    if listener.limits is not None and "buffer_bytes_max" in listener.limits.given:
        yield Problem(f"{key}.limits.buffer_bytes_max", "applies to the whole node; set it in [limits]")


def _name(listener: ListenerSettings) -> str:
    return f"listener {listener.name} ({listener.listen})"


def _warn_listener(listener: ListenerSettings, limits: LimitsSettings) -> Iterator[str]:
    where = _name(listener)
    endpoint = Endpoint.parse(listener.listen)
    if not endpoint.is_local and _serves_only_loopback(listener):
        yield (
            f"{where} refuses all mail from the network, because allow_networks has only loopback addresses; "
            "add the networks of your clients, or listen on 127.0.0.1"
        )
    elif not (endpoint.is_local or listener.loopback) and _serves_only_loopback(listener, endpoint.host):
        yield (
            f"{where} admits only this machine, but does not listen on 127.0.0.1; "
            "set loopback = true if the port is free there, or add the networks of your clients to allow_networks"
        )
    if endpoint.port == IMPLICIT_TLS_PORT and listener.tls != "implicit" and not listener.proxy_networks:
        yield f'{where}: clients on port 465 expect TLS before the greeting; set tls = "implicit"'
    if contains_everyone(listener.allow_networks):
        yield f"{where} is an open relay: allow_networks contains every address"
    if contains_everyone(listener.legacy_networks):
        yield f"{where} accepts passwords unencrypted from anywhere: legacy_networks contains every address"
    if contains_everyone(listener.proxy_networks):
        yield f"{where} lets any client claim any address: proxy_networks contains every address"
    if 0 < limits.mail_line_bytes_max < LINE_BYTES_MIN:
        yield f"{where} refuses valid mail: mail_line_bytes_max is below the {LINE_BYTES_MIN} of RFC 5321"
    if listener.connections_per_client_max > listener.connections_max:
        yield f"{where}: connections_per_client_max is above connections_max, so one client can use all connections"


def _serves_only_loopback(listener: ListenerSettings, own_host: str = "") -> bool:
    """Return True if a listener admits loopback addresses, and no other client than one at `own_host`."""
    own = parse_address(own_host)
    networks = [network for network in listener.allow_networks if own is None or network != ip_network(own)]
    if listener.relay_domains or _offers_login(listener) or not networks:
        return False
    return all(not isinstance(network, str) and network.is_loopback for network in networks)


def contains_everyone(networks: Sequence[NetworkItem]) -> bool:
    """Return True if one of the networks has every IPv4 or every IPv6 address."""
    return any(
        item.startswith("static:") if isinstance(item, str) else item.prefixlen == OPEN_PREFIX for item in networks
    )


# -- access rules ------------------------------------------------------------------------------------------------------


def _check_rule(key: str, rule: AccessSettings) -> Iterator[Problem]:
    if rule.action == "permit":
        for name, value in (("code", rule.code), ("status", rule.status), ("text", rule.text)):
            if value:
                yield Problem(f"{key}.{name}", 'applies to refusals only, not to action = "permit"')
        return
    family = FAMILY[rule.action]
    if rule.code is not None and str(rule.code)[0] != family:
        yield Problem(f"{key}.code", f'must begin with {family} for action = "{rule.action}", not {rule.code}')
    if rule.status and rule.status[0] != family:
        yield Problem(f"{key}.status", f'must begin with {family} for action = "{rule.action}", not {rule.status}')


def _check_users(key: str, rule: AccessSettings, listeners: Sequence[ListenerSettings]) -> Iterator[Problem]:
    """Report a rule with a condition on the user, if no client can log in at the rule's listeners."""
    concerned = [listener for listener in listeners if not rule.listener or listener.name in rule.listener]
    if rule.user and concerned and not any(map(_offers_login, concerned)):
        text = "never matches: none of the rule's listeners has auth or auth_users"
        yield Problem(f"{key}.user", text, depends_on=("listener",))


@lru_cache(maxsize=1)  # the errors and the warnings both need this, and it takes seconds for 100,000 rules
def _find_unreachable(rules: tuple[AccessSettings, ...]) -> tuple[tuple[int, int], ...]:
    return tuple(AccessConditions(rules).find_unreachable())


def _check_reach(rules: Sequence[AccessSettings]) -> Iterator[Problem]:
    """Report access rules that never apply, because an earlier one with another action covers all their cases."""
    for number, before in _find_unreachable(tuple(rules)):
        if rules[before].action != rules[number].action:
            text = (
                f"is never reached: access[{before}] ({rules[before].action}) matches everything that it matches; "
                "put the narrower rule first"
            )
            yield Problem(f"access[{number}]", text, depends_on=(f"access[{before}]",))


def _warn_reach(rules: Sequence[AccessSettings]) -> Iterator[str]:
    """Warn about a first rule that refuses everything, and about rules that an earlier rule makes needless."""
    first = AccessConditions(rules[:1])
    first_refuses = rules and rules[0].action != "permit"
    if first_refuses and not (any(first.rules[0]) or first.with_tables):
        yield "access[0] has no condition: all mail from outside the cluster is refused"
    for number, _ in _find_unreachable(tuple(rules)):
        yield f"access[{number}] is never reached: an earlier rule does the same for everything that it matches"


def _warn_exceptions(key: str, rule: AccessSettings) -> Iterator[str]:
    """Warn about a list that ends with an exception. Exceptions only keep the items after them from matching."""
    for name in rule.lists_with_tables:
        items = [str(item) for item in getattr(rule, name)]
        if all(item.startswith("!") for item in items):
            everyone = '"0.0.0.0/0", "::/0"' if name == "client" else '"*"'
            yield f"{key}.{name} has only exceptions, so the rule never matches; for all others, add {everyone}"
        elif items[-1].startswith("!"):
            yield f"{key}.{name}: the exception {items[-1]} has no effect; put it before the items that it narrows"


def _warn_permit(
    key: str, rule: AccessSettings, listeners: Sequence[ListenerSettings], closed: Mapping[str, PatternSet]
) -> Iterator[str]:
    """Warn about a permit rule for foreign domains, which looks as if it allowed relaying but does not.

    `closed` has the relay domains of each listener on which no client may relay, by the listener's name.
    """
    concerned = rule.listener or [listener.name for listener in listeners]
    if not all(name in closed for name in concerned):
        return
    for pattern in map(ADDRESSES.parse, filter(is_plain_item, rule.recipient)):
        if not any(closed[name].matches(pattern.rpartition("@")[2]) for name in concerned):
            yield f"{key} permits {pattern}, but does not allow relaying: the domain is not in relay_domains"
            return
