"""Translates Postfix's choice of a transport and next hop into [[route]] sections.

Postfix decides in this order (trivial-rewrite(8)), and the routes are built so that the node does too:

    1. the content filter of the listener        a route for all recipients of that listener
    2. `transport_maps`                          routes for domains, or the `transport` sink
    3. the transport of the domain's class       routes for the local, virtual and relay domains
    4. the tables that depend on the sender      routes with `senders`
    5. `default_transport` and `relayhost`       the route `default`
"""

from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

from router.class_ids import MX_VIA
from router.patterns import ADDRESSES
from smtp_edge.base.tables.match_list import list_parents
from smtp_edge.config.own_classes import NOT_IMPORTED
from smtp_edge.tools.postfix_import.draft import Draft
from smtp_edge.tools.postfix_import.reading.lists import Domains, is_domain
from smtp_edge.tools.postfix_import.reading.parameters import Parameters
from smtp_edge.tools.postfix_import.reading.tables import Table, TableFinder, find_value
from smtp_edge.tools.postfix_import.topics.direct_delivery import add_direct_delivery
from smtp_edge.tools.postfix_import.topics.domains import OwnDomains
from smtp_edge.tools.postfix_import.topics.filters import open_tables
from smtp_edge.tools.postfix_import.topics.mailboxes import FOR_ACCOUNTS, FOR_UNKNOWN_NAMES, SEE_PAGE, Mailboxes
from smtp_edge.tools.postfix_import.topics.next_hops import Destination, NextHops

TRANSPORT_PRIORITY = 400
"""The priority of the `transport` sink. It runs after the sinks that check recipients and expand aliases."""
BUILT_INTO_SINK = ("error", "retry", "discard")
"""The transports that the `transport` sink carries out itself."""
BY_SENDER = "From the tables that depend on the sender."
"""The comment of the routes and of the sink that choose by sender."""
SENDER_TRANSPORTS = "sender_dependent_default_transport_maps"
"""The parameter whose tables replace `default_transport` for some senders."""
SENDER_HOSTS = "sender_dependent_relayhost_maps"
"""The parameter whose tables replace `relayhost` for some senders."""
SENDER_LOGINS = "smtp_sender_dependent_authentication"
"""The parameter that makes Postfix look up passwords by sender first."""


class _DomainClass(NamedTuple):
    """One of Postfix's classes of domains that has a transport."""

    name: str
    """The name of the route for these domains."""
    domains: Domains
    parameter: str
    """The parameter that names the transport."""


class Routes:
    """Adds the routes and smart hosts of an import."""

    def __init__(self, main: Parameters, own: OwnDomains, mailboxes: Mailboxes, draft: Draft) -> None:
        self._main = main
        self._own = own
        self.mailboxes = mailboxes
        self._draft = draft
        self._hops = NextHops(main, draft)
        self._transports = open_tables(main, "transport_maps", (), draft)
        self._has_parents = "transport_maps" in main.words("parent_domain_matches_subdomains")
        self._direct: dict[str, str] = {}
        """The keys of `transport_maps` whose mail goes to MX hosts, each with its transport."""
        self._others = ["*"]
        """The patterns of the routes for domains without a class: `*`, and the exceptions of `relay_domains`."""
        self._by_class: dict[str, list[str]] = {"default_transport": [], "relay_transport": []}
        """The domains that have a route of their own, although only the transport of their class decides about them."""
        self._without_mailboxes: list[str] = []
        """The domains in which every address is either an alias or unknown."""
        self._with_mailboxes: list[str] = []
        """The domains in which every address is an alias, an account or unknown."""

    @property
    def uses_local(self) -> bool:
        """True if local(8) handles the mail for `mydestination`, so that `alias_maps` apply."""
        return self._hops.find_command(Destination.parse(self._main["local_transport"])) == "local"

    def is_refused(self, parameter: str) -> bool:
        """Return True if the transport of a class of domains, such as `local_transport`, is error(8)."""
        return Destination.parse(self._main[parameter]).transport == "error"

    def is_mapped(self, domain: str) -> bool:
        """Return True if `transport_maps` choose another transport for a whole domain."""
        return bool(self._find_entry(domain).transport)

    def add_all(self, filters: Mapping[str, tuple[Parameters, str]]) -> None:
        """Add all routes. `filters` has the parameter that names each listener's content filter, if it has one."""
        self._add_filters(filters)
        uses_sink = not self._add_transport_routes()
        hidden = self._add_classes()
        if uses_sink or hidden:
            self._add_transport_sink(self._transports if uses_sink else [], hidden)
        self._add_senders()
        self._add_default(must_accept=uses_sink)
        add_direct_delivery(self._main, self._hops, self._direct, self._draft)
        if any(sink.values["use"] == "transport" for sink in self._draft.select("sink")):
            for listener, (parameters, name) in filters.items():
                parameters.miss(name, "the transport sink would let mail bypass the filter, so all mail is deferred")
                self._draft.close(name, [listener])
        self._add_bounces()

    def _find_entry(self, domain: str) -> Destination:
        """Return what the plain tables of `transport_maps` say about a whole domain. Both parts may be empty."""
        parents = list_parents(domain.replace("*", "any"), dotted=not self._has_parents)
        plain = [table for table in self._transports if table.is_plain]
        return Destination.parse(find_value(plain, domain, *parents, "*") or "")

    def _add_route(self, name: str, comment: str, via: list[str], **conditions: Any) -> None:
        values = {"name": self._draft.choose_name("route", name), **conditions, "via": via}
        self._draft.add("route", comment, values)

    def _add_filters(self, filters: Mapping[str, tuple[Parameters, str]]) -> None:
        """Add a route to each content filter, for all mail of the listeners that use it."""
        listeners: dict[tuple[str, ...], list[str]] = {}
        for listener, (parameters, name) in filters.items():
            if name == "content_filter":
                written = Destination.parse(parameters[name])
                destination = Destination(written.transport, written.next_hop or self._main["default_filter_nexthop"])
                parameters.take(f"{name} default_filter_nexthop", "a route from the listener to the filter")
            else:
                host, _, port = parameters[name].removeprefix("inet:").rpartition(":")
                destination = Destination("smtp", f"[{host.strip('[]') or '127.0.0.1'}]:{port}")
                parameters.miss(name, "the filter gets rewritten mail from the queue, so what it refuses is bounced")
            via = self._hops.build_via(destination, name)
            if MX_VIA in via:
                parameters.miss(name, f"it has no next hop, so mail waits for the smart host {NOT_IMPORTED}")
                via = self._hops.wait()
            listeners.setdefault(tuple(via), []).append(listener)
        for hosts, names in listeners.items():
            comment = "The content filter gets all mail of these listeners, and returns it through another one."
            transit = None if hosts == (NOT_IMPORTED,) else False  # another node would not take the mail for filtering
            self._add_route("filter", comment, list(hosts), listeners=names, recipients=["*"], transit=transit)

    def _add_transport_routes(self) -> bool:
        """Add routes for `transport_maps`. Return False, without adding any, if the tables need the sink."""
        entries: dict[str, str] = {}
        for table in self._transports:
            if not table.is_plain:
                return False
            entries = dict(table.entries or {}) | entries
        destinations = {key: Destination.parse(value) for key, value in entries.items()}
        if not all(is_domain(key) and item.transport not in BUILT_INTO_SINK for key, item in destinations.items()):
            return False
        routes: dict[tuple[str, ...], list[str]] = {}
        for key, written in destinations.items():
            if self._has_parents and key.startswith("."):
                continue
            destination, parameter = self._complete_entry(key, written)
            via = self._hops.build_via(destination, parameter)
            patterns = self._list_domain_patterns(key)
            routes.setdefault(tuple(via), []).extend(patterns)
            if written == Destination(""):
                self._by_class.get(self._classify(key), []).extend(patterns)
            if via[0] == MX_VIA:
                self._direct[key] = destination.transport
        for hosts, domains in routes.items():
            self._add_route(f"to-{hosts[0]}", "From transport_maps.", list(hosts), domains=domains)
        how = "today's entries are routes; later edits of the tables have no effect"
        self._main.take("transport_maps", how if entries else "it has no entries")
        return True

    def _complete_entry(self, key: str, written: Destination) -> tuple[Destination, str]:
        """Return the destination of an entry of `transport_maps`, and the parameter to blame if it cannot be used.

        An entry without a transport gets what it lacks from the class of its domain.
        """
        if written.transport:
            return written, "transport_maps"
        class_parameter = self._classify(key)
        usual = self._get_destination(class_parameter)
        if written.next_hop:
            return Destination(usual.transport, written.next_hop), "transport_maps"
        return usual, self._blame(class_parameter)

    def _list_domain_patterns(self, key: str) -> list[str]:
        """Return the patterns of a route that match the same domains as a key of `transport_maps`."""
        if key.startswith("."):
            return [f"*{key}"]
        return [key, f"*.{key}"] if self._has_parents else [key]

    def _add_transport_sink(self, tables: list[Table], hidden: list[Table]) -> None:
        """Add the `transport` sink, for `tables` of `transport_maps` and for those that `_add_classes` returned."""
        main = self._main
        hosts: dict[str, str | list[str]] = {}
        for table in [*tables, *hidden]:
            hosts |= self._add_transport_hosts(table)
        settings = {
            "tables": [table.name for table in [*tables, *hidden]],
            "plus": main["recipient_delimiter"],
            "parent_matches": self._has_parents or None,
            "hosts": hosts,
            "aliases": TableFinder(main, "virtual_alias_maps", self._draft).name_all("mail is deferred"),
            "domains": self._own.named if main["virtual_alias_maps"] else None,
        }
        values = {"use": "transport", "priority": TRANSPORT_PRIORITY, "with": settings}
        self._draft.add_sink("From transport_maps.", values)
        if tables:
            main.take("transport_maps", "the transport sink")

    def _add_transport_hosts(self, table: Table) -> dict[str, str | list[str]]:
        """Add the smart hosts for the results of a transport table. Return their names for each result."""
        main = self._main
        if _has_unknown_results(table):
            why = f"mail for a next hop from its {table.kind}: table waits until `hosts` of the sink has that hop"
            main.miss("transport_maps", why)
        entries = table.entries or {}
        hosts: dict[str, str | list[str]] = {}
        for result in dict.fromkeys(entries.values()):
            destination = Destination.parse(result, Destination.parse(main["default_transport"]).transport)
            if "$" in result or result.upper() in (":", "DUNNO") or destination.transport in BUILT_INTO_SINK:
                continue
            via = self._hops.build_via(destination, "transport_maps")
            hosts[result] = self._name_hosts(via, "transport_maps")
            if via[0] == MX_VIA:
                keys = [key for key, value in entries.items() if value == result]
                self._direct |= dict.fromkeys(keys, destination.transport)
        return hosts

    def _name_hosts(self, via: list[str], parameter: str) -> str | list[str]:
        """Return a value for `hosts` of the sink. Only a route keeps domains that demand TLS from a fallback host."""
        if len(via) > 1 and via[0] == MX_VIA:
            self._main.miss(parameter, "mail that the transport sink sends to MX hosts has no fallback")
            return MX_VIA
        return via if len(via) > 1 else via[0]

    def _list_classes(self) -> Iterator[_DomainClass]:
        """Yield the classes of domains that have a transport, in the order in which Postfix tries them."""
        has_mailbox_transport = self.uses_local and self._main["mailbox_transport"]
        local_parameter = "mailbox_transport" if has_mailbox_transport else "local_transport"
        yield _DomainClass("local", self._own.local, local_parameter)
        yield _DomainClass("mailboxes", self._own.mailbox, "virtual_transport")
        yield _DomainClass("relay", self._own.relay, "relay_transport")

    def _list_routed_domains(self) -> list[str]:
        """Return the domains and patterns of all routes that were added so far."""
        return [domain for route in self._draft.select("route") for domain in route.values.get("domains", ())]

    def _get_destination(self, parameter: str) -> Destination:
        """Return the destination of a class of domains, given the parameter that names its transport."""
        written = Destination.parse(self._main[parameter])
        if written.next_hop or parameter not in ("relay_transport", "default_transport"):
            return written
        return Destination(written.transport, self._main["relayhost"])

    def _blame(self, parameter: str) -> str:
        """Return the parameter under which to report that the transport of a class of domains was not taken."""
        others = {"local_transport": "mydestination", "virtual_transport": "virtual_mailbox_domains"}
        return parameter if self._main.is_set(parameter) else others.get(parameter, "relayhost")

    def _classify(self, key: str) -> str:
        """Return the parameter that names the transport of a domain, or of `.domain`, without `transport_maps`."""
        pattern = f"*{key}" if key.startswith(".") else key
        matching = (parameter for _, domains, parameter in self._list_classes() if domains.has(pattern))
        return next(matching, "default_transport")

    def _add_classes(self) -> list[Table]:
        """Add the routes of the local, virtual and relay domains. Return transport tables for those in databases."""
        seen = set(self._list_routed_domains())
        tables: list[Table] = []
        for domain_class in self._list_classes():
            listed = domain_class.domains.names
            names = [domain for domain in listed if domain not in seen and not self.is_mapped(domain)]
            seen |= {*listed, *self._own.alias.names}
            tables += self._add_class(domain_class, names, seen)
        self._check_mailbox_parameters()
        return tables

    def _add_class(self, domain_class: _DomainClass, names: list[str], seen: set[str]) -> list[Table]:
        """Add the route of one class, if it needs one. Return transport tables for its domains in databases.

        `names` are the domains of the class that have no route yet. `seen` also has those of all earlier classes.
        """
        main = self._main
        name, domains, parameter = domain_class
        destination = self._get_destination(parameter)
        main.skip(parameter, "no domain uses it")
        if not (names or domains.hidden):
            return []
        if self.is_refused(parameter):
            main.take(parameter, "a recipients sink refuses these addresses, unless they are aliases")
            if name != "relay":
                self._without_mailboxes += names
            return []
        if name == "relay" and not main[SENDER_TRANSPORTS] and self._is_like_default(destination):
            main.take(parameter, "the route `default`")
            return []

        if parameter == "local_transport" and self.uses_local:
            needs_route = self._replace_local_delivery(names)
            if not needs_route:
                return []
            via = self._hops.wait()
        else:
            if parameter == "mailbox_transport":
                self.mailboxes.check_forward_files()
            via = self._hops.build_via(destination, self._blame(parameter))
            names = self._route_mapped_hops(name, names, destination.transport)
        if name == "relay":
            self._route_exceptions(seen)
            self._by_class[parameter] += names
            main.take("relayhost", "the route `relay`")
        main.take(parameter, f"the route `{name}`")
        if names:
            self._add_route(name, f"The domains that Postfix delivered with {parameter}.", via, domains=names)
        return list(self._build_hidden_tables(domain_class, destination))

    def _replace_local_delivery(self, names: list[str]) -> bool:
        """Replace local(8) by aliases for the domains `names`. Return True if some mail still needs a mailbox."""
        main = self._main
        if names and not self.mailboxes.takes_unknown_names:
            self.mailboxes.add_aliases(names[0].replace("*", "any"), self._draft)
        self.mailboxes.check_forward_files()
        explanation = self.mailboxes.explain()
        if not explanation:
            main.take("local_transport mydestination", "aliases forward the mail of all accounts")
            main.skip(" ".join(FOR_ACCOUNTS), "no mail is delivered to mailboxes")
            self._without_mailboxes += names
            return False
        main.miss("mydestination", explanation)
        if not self.mailboxes.takes_unknown_names:
            self._with_mailboxes += names
        return True

    def _build_hidden_tables(self, domain_class: _DomainClass, destination: Destination) -> Iterator[Table]:
        """Yield a transport table for each database of a class, which sends the domains in it to `destination`."""
        parameter = domain_class.parameter
        for table in domain_class.domains.hidden:
            if table.entries is not None:
                self._main.miss(parameter, "domains that patterns match cannot be routed, so all mail is deferred")
                self._draft.close(parameter)
                continue
            result = f"{destination.transport}:{destination.next_hop}"
            yield Table(f"pipemap:{{{table.name}, static:{{{result}}}}}", "pipemap", {"*": result})

    def _route_mapped_hops(self, name: str, domains: list[str], transport: str) -> list[str]:
        """Add routes for the domains of a class whose next hop `transport_maps` replace. Return the other domains."""
        by_hop: dict[str, list[str]] = {}
        for domain in domains:
            by_hop.setdefault(self._find_entry(domain).next_hop, []).append(domain)
        others = by_hop.pop("", [])
        for hop, mapped in by_hop.items():
            via = self._hops.build_via(Destination(transport, hop), "transport_maps")
            self._add_route(name, "From transport_maps.", via, domains=mapped)
        return others

    def _check_mailbox_parameters(self) -> None:
        """Give each parameter of local(8) that has no finding yet its finding."""
        main = self._main
        for name in (*FOR_ACCOUNTS, *FOR_UNKNOWN_NAMES):
            if main["mailbox_transport"] and name != "mailbox_transport_maps":
                main.skip(name, "mailbox_transport takes precedence")
            has_value = main.is_set(name) and main[name]
            has_effect = has_value and self._own.local and self.uses_local
            if has_effect and not main.is_recorded(name):
                main.miss(name, f"the node has no equivalent of local(8); {SEE_PAGE}")
            main.skip(name, "no mail is delivered with local(8)")

    def _route_exceptions(self, seen: set[str]) -> None:
        """Give the domains that `relay_domains` excludes with `!` the routes of all other mail."""
        relay = self._own.relay
        if relay.has_hidden_exceptions or (relay.exceptions and self.is_refused("default_transport")):
            why = "for clients that may relay, its exceptions also go to relay_transport; add routes for these domains"
            self._main.miss("relay_domains", why)
        elif relay.exceptions:
            unmapped = (domain for domain in relay.exceptions if self._find_entry(domain) == Destination(""))
            self._others += [domain for domain in unmapped if domain not in seen]

    def _add_bounces(self) -> None:
        """Bounce the mail for unknown names that was not refused at RCPT, such as that from `sendmail` or an alias."""
        aliased = [domain for domain in self._own.alias.names if not self._own.local.has(domain)]
        account_tables = self.mailboxes.list_account_tables()
        # `transport_maps` do not apply to the domains of virtual aliases, so their sink runs before that one.
        self._add_bounce_sink("unknown-aliases", aliased, TRANSPORT_PRIORITY - 1, [])
        self._add_bounce_sink("no-mailboxes", self._without_mailboxes, TRANSPORT_PRIORITY + 1, [])
        self._add_bounce_sink("no-accounts", self._with_mailboxes, TRANSPORT_PRIORITY + 1, account_tables)

    def _add_bounce_sink(self, name: str, domains: list[str], priority: int, known: list[str]) -> None:
        """Add a sink that bounces the mail for some domains, except for the addresses in the tables `known`."""
        if not domains:
            return
        values = {
            "use": "transport",
            "name": name,
            "priority": priority,
            "rule": "rcpt to=" + ",".join(f"*@{domain}" for domain in domains),
            "with": {"tables": [*known, "static:{error:5.1.1 unknown user}"], "aliases": ["static:any"]},
        }
        self._draft.add_sink("Bounces mail for unknown names. It refuses nobody at RCPT.", values)

    def _is_like_default(self, destination: Destination) -> bool:
        """Return True if the destination of the relay domains leads to the same hosts as the route `default`."""
        default = self._get_destination("default_transport")
        if self._hops.find_command(default) != "smtp" or self._hops.find_command(destination) != "smtp":
            return False
        via = self._hops.build_via(destination, self._blame("relay_transport"))
        return via == self._hops.build_via(default, self._blame("default_transport"))

    def _add_senders(self) -> None:
        """Translate the tables that depend on the sender: into routes if all are plain, and otherwise into a sink."""
        main = self._main
        tables = {name: open_tables(main, name, (), self._draft) for name in (SENDER_TRANSPORTS, SENDER_HOSTS)}
        for name in tables:
            main.take(name, "today's entries are routes with `senders`; later edits of the tables have no effect")
        all_tables = [*tables[SENDER_TRANSPORTS], *tables[SENDER_HOSTS]]
        if not all(table.is_plain for table in all_tables):
            self._add_sender_sink(tables)
            return
        keys = _list_plain_keys(all_tables)
        has_logins = main.flag(SENDER_LOGINS)
        main.take(SENDER_LOGINS, "a smart host for each login, and routes with `senders`")
        if has_logins:
            keys += self._list_senders_with_logins()
        senders = list(dict.fromkeys(sender for key in keys for sender in self._complete_sender(key)))
        others = [*self._others, *self._by_class["default_transport"]]
        self._add_sender_routes(senders, tables, "default_transport", others)
        relay_domains = self._list_relayhost_domains()
        if relay_domains and (main[SENDER_HOSTS] or has_logins):
            self._add_sender_routes(senders, {**tables, SENDER_TRANSPORTS: []}, "relay_transport", relay_domains)
        if any(self._by_class.values()):  # among the routes for one domain, the first that matches is used
            self._draft.sections.sort(key=lambda section: "senders" not in section.values)

    def _list_senders_with_logins(self) -> list[str]:
        """Return the keys of the password tables that stand for senders. Report if some logins cannot be used."""
        passwords = self._hops.open_passwords(self._main, "smtp")
        has_own_hop = self._by_class["relay_transport"] and not self._list_relayhost_domains()
        are_all_plain = all(table.is_plain for table in passwords)
        if self._transports or has_own_hop or not are_all_plain:
            why = "senders get their own login only from plain tables, and only in place of the one for relayhost"
            self._main.miss(SENDER_LOGINS, why)
        return [key for key in _list_plain_keys(passwords) if _may_be_sender(key)]

    def _list_relayhost_domains(self) -> list[str]:
        """Return the relay domains with a route of their own, if `relay_transport` leaves their next hop open."""
        return [] if Destination.parse(self._main["relay_transport"]).next_hop else self._by_class["relay_transport"]

    def _add_sender_routes(
        self, senders: list[str], tables: Mapping[str, list[Table]], parameter: str, domains: list[str]
    ) -> None:
        """Add the routes of some senders to the domains of one class. `parameter` names the class's transport."""
        for_addresses: dict[tuple[str, ...], list[str]] = {}
        for_domains: dict[tuple[str, ...], list[str]] = {}
        for sender in senders:
            via = self._build_sender_via(sender, tables, parameter)
            routes = for_domains if sender.startswith("@") else for_addresses
            routes.setdefault(tuple(via), []).extend(self._list_patterns(sender))
        for hosts, patterns in [*for_addresses.items(), *for_domains.items()]:  # the first route that matches is used
            if patterns:
                conditions = {"senders": patterns, "domains": None if domains == ["*"] else domains}
                self._add_route(f"by-{hosts[0]}", BY_SENDER, list(hosts), **conditions)

    def _build_sender_via(self, sender: str, tables: Mapping[str, list[Table]], parameter: str) -> list[str]:
        """Return the `via` for one sender. `parameter` names the transport that applies if the tables have none."""
        main = self._main
        name, _, domain = sender.rpartition("@")
        is_local = domain == self._own.origin or domain in self._own.local.names
        keys = (sender, name, f"@{domain}") if name and is_local else (sender, f"@{domain}")
        transport = _ignore_dunno(find_value(tables[SENDER_TRANSPORTS], *keys))
        host = _ignore_dunno(find_value(tables[SENDER_HOSTS], *keys))
        written = Destination.parse(transport or main[parameter], "smtp")
        destination = Destination(written.transport, written.next_hop or host or main["relayhost"])
        login_keys = keys if main.flag(SENDER_LOGINS) else ()
        return self._hops.build_via(destination, SENDER_TRANSPORTS if transport else SENDER_HOSTS, login_keys)

    def _add_sender_sink(self, tables: Mapping[str, list[Table]]) -> None:
        """Leave the choice by sender to the `transport` sink, for the recipients that no route for a domain takes."""
        main = self._main
        hosts: dict[str, str | list[str]] = {}
        for name, opened in tables.items():
            main.take(name, "the transport sink")
            for table in opened:
                hosts |= self._add_sender_hosts(name, table)
        self._report_gaps_of_sender_sink(tables)
        routed = self._list_routed_domains()
        values = {
            "use": "transport",
            "name": "by-sender",
            "priority": TRANSPORT_PRIORITY + 2,
            "rule": "rcpt to!=" + ",".join(f"*@{domain}" for domain in routed) if routed else None,
            "with": {
                "sender_tables": [table.name for opened in tables.values() for table in opened],
                "plus": main["recipient_delimiter"],
                "hosts": hosts,
            },
        }
        self._draft.add_sink(BY_SENDER, values)

    def _add_sender_hosts(self, parameter: str, table: Table) -> dict[str, str | list[str]]:
        """Add the smart hosts for a table that depends on the sender. Return their names for each result."""
        main = self._main
        default = Destination.parse(main["default_transport"]).transport
        if _has_unknown_results(table):
            main.miss(parameter, "some next hops are unknown; mail waits until `hosts` of the sink has them")
        hosts: dict[str, str | list[str]] = {}
        for result in dict.fromkeys((table.entries or {}).values()):
            written = Destination(default, result) if parameter == SENDER_HOSTS else Destination.parse(result, default)
            if "$" not in result and _ignore_dunno(result) and written.transport not in BUILT_INTO_SINK:
                destination = Destination(written.transport, written.next_hop or main["relayhost"])
                hosts[result] = self._name_hosts(self._hops.build_via(destination, parameter), parameter)
        return hosts

    def _report_gaps_of_sender_sink(self, tables: Mapping[str, list[Table]]) -> None:
        """Report the mail for which Postfix chose by sender, but the `transport` sink does not."""
        main = self._main
        if main.flag(SENDER_LOGINS):
            main.miss(SENDER_LOGINS, "senders get their own login only with plain tables")
        if self._others != ["*"]:
            main.miss("relay_domains", "the tables that depend on the sender do not apply to its exceptions")
        for name, opened in tables.items():
            if not opened:
                continue
            if self._by_class["default_transport"] or (name == SENDER_HOSTS and self._list_relayhost_domains()):
                main.miss(name, "it does not apply to the domains that have a route of their own")

    def _complete_sender(self, key: str) -> list[str]:
        """Return the senders that a key of a table stands for. A name alone stands for itself in each local domain."""
        if key == "<>" or "@" in key:
            return [key]
        return [f"{key}@{domain}" for domain in (self._own.origin, *self._own.local.names)]

    def _list_patterns(self, sender: str) -> list[str]:
        """Return the patterns that match an address with any extension, or `@domain`, or `<>`."""
        name, _, domain = sender.rpartition("@")
        extended = [f"{name}{sign}*@{domain}" for sign in self._main["recipient_delimiter"] if name]
        return [pattern for pattern in (sender, *extended) if "*" not in sender and _is_address(pattern)]

    def _add_default(self, *, must_accept: bool) -> None:
        """Add the route for all other mail, unless Postfix refuses that mail.

        `must_accept` says that the `transport` sink needs the route, because its tables may name further domains.

        """
        main = self._main
        main.take("default_transport relayhost", "the route `default`")
        if self.is_refused("default_transport") and self._draft.select("route") and not must_accept:
            main.take("default_transport", "mail for other domains has no route, and is refused")
            return
        via = self._hops.build_via(self._get_destination("default_transport"), self._blame("default_transport"))
        self._add_route("default", "All other mail, as default_transport and relayhost say.", via, domains=self._others)


def _has_unknown_results(table: Table) -> bool:
    """Return True if the import cannot list all results of a table: it is a database, or a result has a `$1`."""
    return table.entries is None or any("$" in result for result in table.entries.values())


def _list_plain_keys(tables: list[Table]) -> list[str]:
    """Return the keys of those tables whose keys are known and are not patterns."""
    plain = [table for table in tables if table.is_plain]
    return [key for table in plain for key in table.entries or ()]


def _ignore_dunno(value: str | None) -> str:
    """Return the result of a lookup, or an empty string if there is none or it is DUNNO."""
    return "" if value is None or value.upper() == "DUNNO" else value


def _may_be_sender(key: str) -> bool:
    """Return True if a key of a password table is an address, `@domain` or a user's name, and not a next hop."""
    return "@" in key or not any(sign in key for sign in ".:[")


def _is_address(pattern: str) -> bool:
    try:
        ADDRESSES.parse(pattern)
    except ValueError:
        return False
    return True
