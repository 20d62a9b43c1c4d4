"""Translates the rewriting of addresses, aliases, and the checks for unknown recipients into sinks.

The priorities of the sinks follow the order of Postfix's ADDRESS_REWRITING_README.
"""

import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from smtp_edge.features.builtin_sinks.rewrite import ADDRESS_CLASSES
from smtp_edge.tools.postfix_import.draft import Draft
from smtp_edge.tools.postfix_import.reading.lists import LOOPBACK, Domains, parse_network, read_fixed_networks
from smtp_edge.tools.postfix_import.reading.parameters import Parameters
from smtp_edge.tools.postfix_import.reading.tables import FAILING, Table, TableFinder, Unusable, find_value
from smtp_edge.tools.postfix_import.topics.domains import OwnDomains
from smtp_edge.tools.postfix_import.topics.filters import list_actions, open_tables
from smtp_edge.tools.postfix_import.topics.listeners import Entrance
from smtp_edge.tools.postfix_import.topics.mailboxes import REQUIRED_NAMES
from smtp_edge.tools.postfix_import.topics.routes import Routes

BLIND_COPY_PRIORITY = 50
"""The copy is added before any check, so that it is held or discarded together with the message."""
BLIND_COPY_TABLES = {"sender_bcc_maps": "sender_tables", "recipient_bcc_maps": "recipient_tables"}
"""The key of the `archive` sink for each parameter with tables of blind copies."""
RECIPIENTS_PRIORITY = 300
"""Unknown recipients are refused after the restrictions, and before aliases are expanded."""
VIRTUAL_PRIORITY = 310
"""Virtual aliases are expanded before the `transport` sink runs, which may discard mail."""
LOCAL_PRIORITY = 320
"""Local aliases are expanded after the virtual ones, and also before the `transport` sink runs."""
CANONICAL_PRIORITY = 2000
"""The priority of the first sink that rewrites addresses. They run after the header checks, and before milters."""
GENERIC_PRIORITY = 30000
"""Generic addresses are rewritten last, because Postfix does that when it delivers."""
CANONICAL_KINDS = ("sender_canonical", "recipient_canonical", "canonical")
ALWAYS_KNOWN = "inline:{" + ", ".join(f"{name}=ok" for name in REQUIRED_NAMES) + "}"
NULL_SENDER_KEY = '""'
"""The key with which Postfix looks up the empty sender in canonical tables."""
_NOT_AN_ADDRESS = re.compile(r'(?:^|,)\s*"?(?:\||/|:include:)')
"""Matches a target of an alias that is a program, a file or an included list."""


class _CheckedClass(NamedTuple):
    """A class of domains in which Postfix refuses unknown addresses."""

    kind: str
    domains: Domains
    maps: str
    """The parameter with the tables of known addresses. Empty if only aliases are known."""
    transport: str
    """The parameter that names the transport. Empty if the class has none."""
    code: str
    """The parameter with the reply code for unknown addresses."""


class Addresses:
    """Adds the sinks that change or check addresses."""

    def __init__(self, main: Parameters, own: OwnDomains, routes: Routes, draft: Draft) -> None:
        self._main = main
        self._own = own
        self._routes = routes
        self._draft = draft
        self._plus = main["recipient_delimiter"]
        main.take("recipient_delimiter", "`plus` of the sinks")
        main.take("propagate_unmatched_extensions", "`keep_extension` of the aliases sinks")

    def add_all(self, entrances: Sequence[Entrance]) -> None:
        """Add the sinks for all listeners."""
        for entrance in entrances:
            if entrance.restrictions is not None:
                self._add_checks(entrance, entrance.restrictions.elsewhere)
            if not entrance.omits("no_address_mappings"):
                self._add_canonical(entrance)
                self._add_blind_copies(entrance)
            else:
                names = " ".join(f"{kind}_maps {kind}_classes" for kind in CANONICAL_KINDS)
                entrance.cleanup.skip(f"{names} masquerade_domains", "no_address_mappings switches it off")
                entrance.cleanup.skip(
                    f"always_bcc {' '.join(BLIND_COPY_TABLES)}", "no_address_mappings switches it off"
                )
        self._add_virtual(entrances)
        self._add_local()
        self._add_generic()

    def _list_tables(self, parameters: Parameters, name: str, listeners: Sequence[str] = ()) -> list[str]:
        return [table.name for table in open_tables(parameters, name, listeners, self._draft)]

    def _describe_map(self, tables: list[str]) -> dict[str, Any]:
        """Return the settings that all sinks have which look up addresses in tables."""
        return {"tables": tables, "domains": self._own.named, "plus": self._plus, "origin": self._own.origin}

    def _add_canonical(self, entrance: Entrance) -> None:
        """Add a `rewrite` sink for each kind of canonical table, and for masquerading."""
        cleanup = entrance.cleanup
        for number, kind in enumerate((*CANONICAL_KINDS, "masquerade")):
            name = "masquerade_domains" if kind == "masquerade" else f"{kind}_maps"
            cleanup.skip(f"{name} {kind}_classes", "nothing is rewritten with it")
            settings = (
                _describe_masquerade(cleanup) if kind == "masquerade" else self._describe_canonical(entrance, kind)
            )
            if settings is None:
                continue
            cleanup.take(f"{name} {kind}_classes", "a rewrite sink")
            for rule, classes in self._split_classes(entrance, cleanup.words(f"{kind}_classes")):
                has_all_headers = rule is None and any(item.startswith("header") for item in classes)
                values = {
                    "use": "rewrite",
                    "name": kind.replace("_", "-"),
                    "priority": CANONICAL_PRIORITY + number,
                    "rule": rule,
                    "with": settings | {"addresses": classes, "strangers": has_all_headers or None},
                }
                self._draft.add_sink(f"From {name}.", values, entrance.names)

    def _describe_canonical(self, entrance: Entrance, kind: str) -> dict[str, Any] | None:
        """Return the settings of the sink for one of `CANONICAL_KINDS`, or None if it has no tables."""
        cleanup = entrance.cleanup
        name = f"{kind}_maps"
        tables = self._list_tables(cleanup, name, entrance.names)
        if not tables:
            return None
        opened = TableFinder(cleanup, name, self._draft).open_all()
        if "envelope_sender" in cleanup.words(f"{kind}_classes") and find_value(opened, NULL_SENDER_KEY):
            cleanup.differ(name, "the sender of a bounce stays empty, so that bounces cannot cause a loop")
        if self._plus and "canonical" not in cleanup.words("propagate_unmatched_extensions"):
            cleanup.miss("propagate_unmatched_extensions", "canonical addresses always keep the extension")
        return self._describe_map(tables)

    def _split_classes(self, entrance: Entrance, given: list[str]) -> Iterator[tuple[str | None, list[str]]]:
        """Yield the rule and the address classes of each sink. Postfix rewrites the headers of only some clients."""
        classes = [item for item in ADDRESS_CLASSES if item in given]
        clients = entrance.server.words("local_header_rewrite_clients")
        headers = []
        if not _rewrites_all_headers(entrance, clients):
            headers = [item for item in classes if item.startswith("header")]
        for_all_clients = [item for item in classes if item not in headers]
        if for_all_clients:
            yield None, for_all_clients
        if not headers:
            return
        networks = ",".join(self._list_rewritten_networks(entrance.server, clients))
        if networks:
            yield f"client={networks}", headers
        if "permit_sasl_authenticated" in clients:
            yield f"auth=*; client!={networks}" if networks else "auth=*", headers

    def _list_rewritten_networks(self, server: Parameters, clients: list[str]) -> list[str]:
        """Return the networks that `clients`, the words of `local_header_rewrite_clients`, stand for."""
        networks: list[str] = []
        for word in clients:
            if word == "permit_inet_interfaces":
                for own in map(parse_network, server.words("inet_interfaces")):
                    networks += LOOPBACK if own is None else [str(own)]
            elif word == "permit_mynetworks":
                networks += read_fixed_networks(server, "mynetworks", self._draft)
            elif word != "permit_sasl_authenticated":
                why = "headers are rewritten only for the clients of networks, and for those that log in"
                server.miss("local_header_rewrite_clients", why)
        return list(dict.fromkeys(networks))

    def _add_blind_copies(self, entrance: Entrance) -> None:
        """Add the `archive` sinks for `always_bcc`, and for the tables of blind copies by sender and by recipient."""
        cleanup = entrance.cleanup
        if mailbox := cleanup["always_bcc"]:
            settings = {"recipient": mailbox if "@" in mailbox else f"{mailbox}@{self._own.origin}"}
            values = {"use": "archive", "priority": BLIND_COPY_PRIORITY, "with": settings}
            self._draft.add_sink("From always_bcc.", values, entrance.names)
            cleanup.take("always_bcc", "the archive sink")
        rewrites = any(cleanup[f"{kind}_maps"] for kind in CANONICAL_KINDS) or cleanup["masquerade_domains"]
        tables = {key: self._list_tables(cleanup, name, entrance.names) for name, key in BLIND_COPY_TABLES.items()}
        for name in filter(cleanup.words, BLIND_COPY_TABLES):
            cleanup.take(name, "the archive sink")
            if rewrites:
                cleanup.differ(name, "the addresses of the copies are not rewritten by canonical tables")
            if rewrites and "HOLD" in list_actions(open_tables(cleanup, "header_checks", entrance.names, self._draft)):
                cleanup.miss(name, "if header_checks hold a message, its copy is sent nevertheless")
        if any(tables.values()):
            priority = CANONICAL_PRIORITY + 10 if rewrites else BLIND_COPY_PRIORITY  # keys are rewritten addresses
            values = {"use": "archive", "name": "bcc", "priority": priority, "with": self._describe_map([]) | tables}
            self._draft.add_sink("From sender_bcc_maps and recipient_bcc_maps.", values, entrance.names)

    def _add_virtual(self, entrances: Sequence[Entrance]) -> None:
        """Add the `aliases` sink for `virtual_alias_maps`."""
        main = self._main
        name = "virtual_alias_maps"
        if not (tables := self._list_tables(main, name)):
            return
        main.take(f"{name} virtual_maps", "an aliases sink")
        keeps = "virtual" in main.words("propagate_unmatched_extensions")
        settings = self._describe_map(tables) | {"keep_extension": None if keeps else False}
        values = {"use": "aliases", "name": "virtual", "priority": VIRTUAL_PRIORITY, "with": settings}
        self._draft.add_sink(f"From {name}.", values)
        for entrance in entrances:
            if entrance.omits("no_address_mappings"):
                entrance.server.miss("receive_override_options", "aliases are expanded for the mail of all listeners")

    def _open_aliases(self) -> dict[str, Table | None]:
        """Return the tables of `alias_maps` by their names in main.cf. One that cannot be used is None."""
        main = self._main
        opened: dict[str, Table | None] = {}
        finder = TableFinder(main, "alias_maps", self._draft)
        for word in main.words("alias_maps"):
            if word == "nis:mail.aliases" and not main.is_set("alias_maps"):
                continue
            try:
                table = finder.open_aliases(word)
            except Unusable as error:
                main.miss("alias_maps", f"{error}, so mail for mydestination is deferred")
                opened[word] = None
                continue
            opened[word] = table
            if any(map(_NOT_AN_ADDRESS.search, (table.entries or {}).values())):
                main.miss("alias_maps", "mail for aliases that lead to programs, files or :include: is held")
            if any(key.lower().startswith("owner-") for key in table.entries or ()):
                main.miss("alias_maps", "an `owner-` alias does not become the sender, so bounces go to the author")
        return opened

    def _add_local(self) -> None:
        """Add the `aliases` sink for `alias_maps`, which apply to the domains that local(8) handles."""
        main = self._main
        local = self._own.local
        domains = [domain for domain in local.names if not self._routes.is_mapped(domain)]
        main.skip("alias_maps", "no mail is delivered with local(8)")
        tables = []
        if self._routes.uses_local and domains:
            tables = [_name_or_fail(table) for table in self._open_aliases().values()]
        tables += self._routes.mailboxes.added_tables
        if not tables:
            return
        main.take("alias_maps", "an aliases sink")
        settings = {
            **self._describe_map(tables),
            "domains": domains,
            "keep_extension": None if "alias" in main.words("propagate_unmatched_extensions") else False,
        }
        rule = "rcpt to=" + ",".join(f"*@{domain}" for domain in domains) + ",postmaster"
        values = {"use": "aliases", "priority": LOCAL_PRIORITY, "rule": rule, "with": settings}
        self._draft.add_sink("From alias_maps.", values)

    def _add_generic(self) -> None:
        """Add the `rewrite` sink for `smtp_generic_maps`."""
        main = self._main
        name = "smtp_generic_maps"
        if not (tables := self._list_tables(main, name)):
            return
        main.take(name, "a rewrite sink with `outgoing`")
        settings = self._describe_map(tables) | {"recursive": False, "outgoing": True, "addresses": [*ADDRESS_CLASSES]}
        values = {"use": "rewrite", "name": "generic", "priority": GENERIC_PRIORITY, "with": settings}
        self._draft.add_sink(f"From {name}.", values)
        if self._plus and "generic" in main.words("propagate_unmatched_extensions"):
            main.miss("propagate_unmatched_extensions", "generic addresses never keep the extension")
        if any("protocol" in host.values for host in self._draft.select("smart_host")):
            main.miss(name, "header addresses are also rewritten in mail that is delivered by LMTP")

    def _add_checks(self, entrance: Entrance, words: Mapping[str, str]) -> None:
        """Add the sinks that refuse unknown recipients, or senders, in each class of domains."""
        smtpd = entrance.server
        smtpd.skip("local_recipient_maps relay_recipient_maps", "no recipients are checked with it")
        for subject in ("recipient", "sender"):
            name = f"smtpd_reject_unlisted_{subject}"
            word = f"reject_unlisted_{subject}"
            is_on = smtpd.flag(name) and not (subject == "recipient" and entrance.omits("no_unknown_recipient_checks"))
            smtpd.take(name, "the recipients sinks")
            if word in words and not is_on:
                smtpd.miss(words[word], f"{word} also applies to clients that an earlier restriction permits")
            if is_on or word in words:
                self._add_checks_of(entrance, subject)

    def _add_checks_of(self, entrance: Entrance, subject: str) -> None:
        """Add a `recipients` sink for each class of domains. `subject` is `recipient` or `sender`."""
        smtpd = entrance.server
        mapped = []
        for name in (f"{subject}_canonical_maps", "canonical_maps", "virtual_alias_maps"):
            mapped += TableFinder(smtpd, name, self._draft).name_all("mail is deferred")
        classes = _list_checked_classes(self._own)
        for number, checked in enumerate(classes):
            takes_only_aliases = not checked.maps or self._routes.is_refused(checked.transport)
            smtpd.skip(f"{checked.maps} {checked.code}", "no recipients are checked with it")
            if not checked.domains or not (takes_only_aliases or smtpd[checked.maps]):
                continue
            if takes_only_aliases:
                exceptions = self._list_mapped_exceptions(checked)
                tables = mapped
            else:
                exceptions = []
                tables = [*mapped, *self._list_known(smtpd, checked.maps)]
            smtpd.take(f"{checked.maps} {checked.code}", "a recipients sink")
            if smtpd.number(checked.code) < 500:
                smtpd.miss(checked.code, "unknown recipients get 550")
            earlier = [other.domains for other in classes[:number]]
            settings = {
                "tables": list(tables) or ["inline:{nobody.invalid=ok}"],
                "domains": [*exceptions, *checked.domains.without(*earlier)],
                "local_domains": self._own.named,
                "plus": self._plus,
                "senders": subject == "sender" or None,
            }
            values = {
                "use": "recipients",
                "name": f"{checked.kind}-{subject}s".replace("_", "-"),
                "priority": RECIPIENTS_PRIORITY,
                "with": settings,
            }
            comment = f"Refuses unknown {subject}s in the {checked.kind.replace('_', ' ')} domains."
            self._draft.add_sink(comment, values, entrance.names)

    def _list_mapped_exceptions(self, checked: _CheckedClass) -> list[str]:
        """Return `!domain` for each domain that `transport_maps` take away from the transport of its class."""
        if not checked.transport:
            return []
        return [f"!{domain}" for domain in checked.domains.names if self._routes.is_mapped(domain)]

    def _list_known(self, smtpd: Parameters, name: str) -> list[str]:
        """Return the tables that list the valid recipients of a class of domains."""
        is_local = name == "local_recipient_maps"
        aliases = self._open_aliases() if is_local else {}
        finder = TableFinder(smtpd, name, self._draft)
        tables = [ALWAYS_KNOWN] if is_local else []
        for word in smtpd.words(name):
            if is_local and word.endswith("unix:passwd.byname"):
                tables += self._routes.mailboxes.added_tables
            if word in aliases:
                tables.append(_name_or_fail(aliases[word]))
            elif word != "nis:mail.aliases":
                tables.append(finder.name_one(word, "mail for these domains is deferred"))
        return tables


def _name_or_fail(table: Table | None) -> str:
    """Return the name of a table. For one that could not be opened, return a table in which all lookups fail."""
    return FAILING if table is None else table.name


def _describe_masquerade(cleanup: Parameters) -> dict[str, Any] | None:
    """Return the settings of the sink for `masquerade_domains`, or None if there are no such domains."""
    if not cleanup["masquerade_domains"]:
        return None
    if cleanup["masquerade_exceptions"]:
        cleanup.miss("masquerade_exceptions", "the addresses of all users are masqueraded")
    return {"masquerade": cleanup.words("masquerade_domains")}


def _rewrites_all_headers(entrance: Entrance, clients: list[str]) -> bool:
    """Return True if headers are rewritten whoever sends. `clients` has the words of `local_header_rewrite_clients`."""
    if any("static:" in word for word in clients) or entrance.cleanup["remote_header_rewrite_domain"]:
        return True
    return entrance.restrictions is None  # mail from `sendmail` is always local


def _list_checked_classes(own: OwnDomains) -> list[_CheckedClass]:
    """Return the classes of domains. A domain that is in several of them belongs to the first."""
    return [
        _CheckedClass(
            "local", own.local, "local_recipient_maps", "local_transport", "unknown_local_recipient_reject_code"
        ),
        _CheckedClass("virtual_alias", own.alias, "", "", "unknown_virtual_alias_reject_code"),
        _CheckedClass(
            "virtual_mailbox",
            own.mailbox,
            "virtual_mailbox_maps",
            "virtual_transport",
            "unknown_virtual_mailbox_reject_code",
        ),
        _CheckedClass(
            "relay", own.relay, "relay_recipient_maps", "relay_transport", "unknown_relay_recipient_reject_code"
        ),
    ]
