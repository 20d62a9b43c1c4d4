"""Checks which mail the [[route]] sections match: routes that never apply or loop, and accounts others can choose."""

import socket
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from itertools import permutations, product

from router.addresses import canonical_domain
from router.class_ids import MX_VIA
from router.patterns import ADDRESSES, DOMAINS, NULL_SENDER, PatternSet
from router.policy import ANY_WAY, RouteRule, RouteTable
from smtp_edge.config.routes import build_policy, build_table, find_accounts, lets_clients_relay
from smtp_edge.config.sections.listeners import SENDMAIL, ListenerSettings
from smtp_edge.config.settings import RouteSettings, Settings
from smtp_edge.config.values.endpoints import Endpoint
from smtp_edge.config.values.networks import parse_address
from smtp_edge.config.values.problem import Problem


def find_problems(settings: Settings) -> Iterator[Problem]:
    """Yield the errors of routes that loop or are for recipients, and of [[domain]] sections without one domain."""
    for number, name in _find_loops(settings, _is_listener):
        text = f"it is this node's own listener {name}, so mail would loop; name the next server"
        yield Problem(f"smart_host[{number}].host", text, depends_on=("listener", "route"))
    for number, route in enumerate(settings.route):
        if route.recipients:
            yield from _check_recipients(f"route[{number}].recipients", route)
    firsts: dict[str, int] = {}
    for number, domain in enumerate(settings.domain):
        parsed = DOMAINS.parse(domain.name)
        if "*" in domain.name or parsed != canonical_domain(domain.name):
            yield Problem(f"domain[{number}].name", f"{domain.name!r} is a pattern; write a [[domain]] for each domain")
        first = firsts.setdefault(parsed, number)
        if settings.domain[first].name != domain.name:
            text = f"{domain.name!r} is another spelling of the name of domain[{first}]; keep one of the sections"
            yield Problem(f"domain[{number}].name", text, depends_on=(f"domain[{first}]",))


def find_warnings(settings: Settings) -> Iterator[str]:
    """Yield a warning for each pattern that an earlier route takes, and each route whose account others can use.

    Another warning names each direct route whose policy also binds the mail of another route.
    """
    for number, name in _find_loops(settings, _has_own_name):
        yield (
            f"smart host {settings.smart_host[number].name} has this node's own name and the port of its listener "
            f"{name}, so mail loops unless the name leads to another machine"
        )
    table = build_table(settings)
    yield from _describe_shared_policies(table)
    yield from _describe_accounts_by_header(settings, table)
    taken: dict[tuple[bool, str], str] = {}
    general = [rule for rule in table.rules if not rule.conditional and "*" in rule.domains]
    open_to_all = {name for rule in general for name in rule.via}
    for rule in table.rules:
        yield from _describe_shadowed_patterns(rule, taken)
        listeners = [item for item in settings.listener if not rule.listeners or item.name in rule.listeners]
        for name in sorted(set(rule.listeners) - {SENDMAIL, *(item.name for item in listeners)}):
            yield f"route {rule.name} names the listener {name}, which this node lacks; other nodes may have it"
        if not open_to_all.issuperset(rule.via):
            yield from _describe_account_by_sender(rule, listeners)


def _describe_shadowed_patterns(rule: RouteRule, taken: dict[tuple[bool, str], str]) -> Iterator[str]:
    """Describe each pattern of a route that an earlier route takes, and add the route's own patterns to `taken`.

    `taken` has the name of the first route for each pattern. The first part of a key is True for a recipient's
    pattern, and False for a domain's.
    """
    personal = bool(rule.recipients)
    takes_all = not replace(rule, recipients=()).conditional and (not personal or "*" in rule.domains)
    for written in rule.recipients or rule.domains:
        pattern = personal, (ADDRESSES if personal else DOMAINS).parse(written)
        if taken.get(pattern, rule.name) != rule.name:
            advice = "" if takes_all else f"; move {rule.name} above {taken[pattern]}"
            yield f"route {rule.name} never matches {written}: route {taken[pattern]} matches it first{advice}"
        if takes_all:
            taken.setdefault(pattern, rule.name)


def _describe_account_by_sender(rule: RouteRule, listeners: Sequence[ListenerSettings]) -> Iterator[str]:
    """Describe a route whose account the clients of `listeners` can get just by claiming a sender address."""
    clients = " and ".join(_describe_free_senders(listeners))
    is_chosen_by_sender = set(rule.senders) - {NULL_SENDER} and not (rule.users or rule.for_strangers)
    if clients and is_chosen_by_sender:
        yield (
            f"route {rule.name} is chosen by MAIL FROM alone, so its account is open to {clients}; "
            "name its `users`, or let only users in and give the listener a `senders` file"
        )


def _find_loops(settings: Settings, is_own: Callable[[str, Endpoint, Settings], bool]) -> Iterator[tuple[int, str]]:
    """Yield the number of each smart host that is a listener, and the listener, unless its mail may go another way."""
    if len(settings.listener) > 1 and any("listener" in sink.rule for sink in settings.sink):
        return
    for (number, host), listener in product(enumerate(settings.smart_host), settings.listener):
        bound = Endpoint.find(listener.listen)
        if bound is None or bound.port != host.port or not is_own(host.host.lower().removesuffix("."), bound, settings):
            continue
        if _routes_back(settings.route, listener.name, host.name):
            yield number, listener.name


def _routes_back(routes: Sequence[RouteSettings], listener: str, host: str) -> bool:
    """Return True if a route that needs no user or header field sends the mail of a listener to a smart host."""
    own = [route for route in routes if listener in route.listeners]
    general = [route for route in routes if not route.listeners]
    applicable = own or general
    return any(host in route.via and not (route.users or route.headers) for route in applicable)


def _is_listener(host: str, bound: Endpoint, settings: Settings) -> bool:
    """Return True if a host certainly leads to a listener's address. Names other than `localhost` are not known."""
    if bound.address is None:
        return False
    if (address := parse_address(host)) is None:
        return host == "localhost" and (bound.is_wildcard or bound.is_local)
    places = map(Endpoint.find, (settings.mesh.listen, settings.gossip.listen))
    is_here = address.is_loopback or any(place and place.address == address for place in places)
    return address == bound.address or (bound.is_wildcard and is_here and address.version == bound.address.version)


def _has_own_name(host: str, bound: Endpoint, settings: Settings) -> bool:
    """Return True if a host has this node's name. That proves no loop, because DNS may give the name to another."""
    names = {name.lower().removesuffix(".") for name in (settings.node.hostname, socket.gethostname(), bound.host)}
    return host in names - {"", "localhost"} and parse_address(host) is None


def _check_recipients(key: str, route: RouteSettings) -> Iterator[Problem]:
    """Report the `recipients` of a route that can never match, and a direct route for recipients that has a policy."""
    domains = PatternSet.parse(DOMAINS, route.domains)
    for written in route.recipients:
        _, at, domain = ADDRESSES.parse(written).rpartition("@")
        if not at and domain != "*":
            yield Problem(key, f"{written!r} never matches; write an address with its domain")
        elif "*" not in domain and not domains.matches(domain):
            yield Problem(key, f"{written!r} never matches: its domain is not in this route's domains")
    if MX_VIA in route.via and build_policy(route) != ANY_WAY:
        text = (
            'cannot be combined with via = ["mx"] and tags, tls_min, transit or users, because all mail for the MX '
            "hosts of a domain has one policy; set them in a route for the domain"
        )
        yield Problem(key, text)


def _describe_shared_policies(table: RouteTable) -> Iterator[str]:
    """Describe each direct route whose policy binds the mail of a less strict route for the same domain."""
    if not any(rule.direct and rule.conditional for rule in table.rules):
        return
    # A pattern such as *.example.org is looked up like a domain, and so stands for the domains that it matches.
    patterns = {DOMAINS.parse(written) for rule in table.rules if rule.direct for written in rule.domains}
    groups = {tuple((rule.name, rule.policy) for rule in table.list_direct_rules(pattern)) for pattern in patterns}
    bound = {
        name: other
        for group in sorted(groups, key=repr)
        for (name, policy), (other, other_policy) in permutations(group, 2)
        if other_policy.combine(policy) != other_policy
    }
    for name, other in bound.items():
        yield (
            f"what route {name} demands (tls_min, tags, transit or users) also applies to the mail of route {other} "
            "for the same domains, because all mail for the MX hosts of a domain has one policy"
        )


def _describe_accounts_by_header(settings: Settings, table: RouteTable) -> Iterator[str]:
    """Describe each route whose account a client gets by writing a header field, and would not get otherwise."""
    if not any(map(lets_clients_relay, settings.listener)):
        return
    reserved = find_accounts(settings) - {name for rule in table.rules if not rule.conditional for name in rule.via}
    for rule in table.rules:
        is_restricted = rule.users or rule.senders or rule.listeners
        if rule.headers and not is_restricted and not reserved.isdisjoint(rule.via):
            yield (
                f"route {rule.name} is chosen by a header field alone, so its account is open to every client that "
                "may relay; name its `users` or `listeners`"
            )


def _describe_free_senders(listeners: Sequence[ListenerSettings]) -> Iterator[str]:
    """Describe each group of clients that may relay with any sender address."""
    for listener in listeners:
        if (listener.auth or listener.auth_users) and listener.senders is None:
            yield f"every user of listener {listener.name}"
        if listener.allow_networks and not listener.auth_required:
            yield f"every client in allow_networks of listener {listener.name}"
