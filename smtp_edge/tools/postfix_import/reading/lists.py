"""Converts Postfix's lists of networks and of domains into lists that match the same things at the node.

Where an item has no equivalent, the result matches less than the original, and the report says so.
"""

import re
from collections.abc import Iterator
from dataclasses import dataclass
from ipaddress import IPv4Network, IPv6Network, ip_network

from smtp_edge.base.tables.match_list import list_parents
from smtp_edge.base.tables.rules import split_negation
from smtp_edge.config.values.table_names import is_table_name
from smtp_edge.config.values.types import parse_domain
from smtp_edge.tools.postfix_import.draft import Draft
from smtp_edge.tools.postfix_import.reading.parameters import Parameters
from smtp_edge.tools.postfix_import.reading.tables import Table, TableFinder, Unusable, negate_if

LOOPBACK = ("127.0.0.0/8", "::1/128")
_LOCALHOST = ("127.0.0.1", "::1")


@dataclass(frozen=True, slots=True)
class Domains:
    """A list of domains, such as `mydestination`."""

    items: tuple[str, ...] = ()
    """The list for node.toml: domains, `*.domain`, tables, files and exceptions."""
    names: tuple[str, ...] = ()
    """The domains and `*.domain` patterns that the list contains today, apart from those in `hidden`."""
    hidden: tuple[Table, ...] = ()
    """The tables of the list whose domains cannot be enumerated."""
    exceptions: tuple[str, ...] = ()
    """The domains and patterns that a `*.domain` in `names` matches, although a `!` excludes them from the list."""
    has_hidden_exceptions: bool = False
    """True if `names` and `exceptions` do not say what the list excludes, because a table cannot be enumerated."""

    def __bool__(self) -> bool:
        return bool(self.items)

    def has(self, pattern: str) -> bool:
        """Return True if the list contains a domain, or the subdomains that a `*.domain` stands for."""
        listed = (item for item in (pattern, *list_wider(pattern)) if item in self.names or item in self.exceptions)
        return next(listed, None) in self.names

    def without(self, *others: Domains) -> list[str]:
        """Return `items` after exceptions for the domains that belong to other lists."""
        return [*(f"!{item}" for other in others for item in other.items if not item.startswith("!")), *self.items]


def read_networks(parameters: Parameters, name: str, draft: Draft) -> list[str]:
    """Return a list of networks as `allow_networks` takes it. Files and tables stay references where possible."""
    if name == "mynetworks" and not parameters.is_set(name) and not parameters[name]:
        return _list_own_networks(parameters)
    finder = TableFinder(parameters, name, draft)
    items: list[str] = []
    ended_versions: set[int] = set()
    for word in parameters.words(name):
        negated, item = split_negation(word)
        written: list[str] = []
        converted: list[str] = []
        try:
            for inner in finder.read_list([word]):
                written.append(inner)
                version = _find_wrong_version(inner)
                if version is None:
                    converted += _omit_versions(_convert_network(parameters, name, finder, inner), ended_versions)
                elif version not in ended_versions:  # Postfix fails there only for the clients of that IP version
                    parameters.miss(name, f"{inner} is not a valid network, so the list ends there for IPv{version}")
                    ended_versions.add(version)
        except Unusable as error:
            parameters.miss(name, f"{error}, so the list ends before that item")  # it may have held an exception
            items += converted
            break
        if item.startswith("/") and not ended_versions and _has_only_networks(parameters, item, written):
            converted = [negate_if(negated, str(parameters.machine.locate(item)))]
        elif item.startswith("/"):
            parameters.take(name, f"the items of {item} were copied, so later edits of that file have no effect")
        items += converted
    return list(dict.fromkeys(items))


def _list_own_networks(parameters: Parameters) -> list[str]:
    """Return as much of the default of `mynetworks` as copies tell. Postfix derives it from `inet_interfaces`."""
    addresses: list[str] = []
    is_complete = True
    for word in map(str.lower, parameters.words("inet_interfaces")):
        if (network := parse_network(word)) is not None:
            resolved = [str(network.network_address)]
        elif word in ("all", "loopback-only"):
            resolved = list(_LOCALHOST)
        else:
            resolved = parameters.machine.resolve(word)
        addresses += resolved
        if not resolved or word == "all":
            is_complete = False
    if parameters["mynetworks_style"].lower() != "host":  # of the subnets, only that of loopback is known
        is_complete = is_complete and set(addresses) <= set(_LOCALHOST)
        addresses = ["127.0.0.0/8" if address == "127.0.0.1" else address for address in addresses]
    if not is_complete:
        why = "the server's networks are not in the copies, so only its known addresses may relay"
        parameters.miss("mynetworks", f"{why}; add the line that `postconf mynetworks` prints there to main.cf")
    return list(dict.fromkeys(str(ip_network(address)) for address in addresses))


def read_fixed_networks(parameters: Parameters, name: str, draft: Draft) -> list[str]:
    """Return a list of networks for a key that takes nothing but networks. It ends at a table or an exception."""
    networks = []
    for item in TableFinder(parameters, name, draft).read_list(read_networks(parameters, name, draft)):
        if (network := parse_network(item)) is None:
            if name != "mynetworks":  # which stands for the exemptions from limits here, and is complete elsewhere
                parameters.miss(name, "only networks can be listed here, so the list ends at a table or exception")
            break
        networks.append(str(network))
    return networks


def read_domains(parameters: Parameters, name: str, draft: Draft) -> Domains:
    """Return a list of domains. Only `relay_domains` can match subdomains, as in Postfix."""
    finder = TableFinder(parameters, name, draft)
    builder = _DomainsBuilder(parameters, name)
    for word in parameters.words(name):
        try:
            for entry in finder.read_list([word]):
                negated, item = split_negation(entry)
                if is_table_name(item):
                    builder.add_table(finder.open(item), negated=negated)
                else:
                    builder.add_domain(item.lower(), negated=negated)
        except Unusable as error:
            parameters.miss(name, f"{error}, so the list ends before that item")
            break
        if word.lstrip("!").startswith("/"):
            parameters.take(name, f"the items of {word} were copied, so later edits of that file have no effect")
    return builder.build()


class _DomainsBuilder:
    """Collects the items of the list of domains in the parameter `name`, in their order."""

    def __init__(self, parameters: Parameters, name: str) -> None:
        self._parameters = parameters
        self._name = name
        self._is_relay = name == "relay_domains"
        self._has_parents = self._is_relay and name in parameters.words("parent_domain_matches_subdomains")
        """True if `domain` also matches its subdomains."""
        self._has_dotted = self._is_relay and not self._has_parents
        """True if `.domain` matches the subdomains of a domain."""
        self._items: list[str] = []
        self._hidden: list[Table] = []
        self._is_included: dict[str, bool] = {}
        """Whether the list includes or excludes each domain and `*.domain` pattern that it names."""
        self._has_hidden_exceptions = False

    def add_domain(self, domain: str, *, negated: bool) -> None:
        """Add an item that is a domain or `.domain`."""
        patterns = self._record_keys([domain], negated=negated)
        self._items += [negate_if(negated, pattern) for pattern in patterns]

    def add_table(self, table: Table, *, negated: bool) -> None:
        """Add an item that is a table. It stays a reference, unless the node would match more in it than Postfix."""
        keys = list(table.entries or ()) if table.is_plain else []
        items = self._record_keys(keys, negated=negated)
        if self._has_parents and not _has_dotted_key(keys):
            items = [table.name, *(pattern for pattern in items if pattern.startswith("*."))]
        elif self._has_dotted or not _has_dotted_key(keys):
            items = [table.name]
        if not table.is_plain:
            self._record_hidden(table, negated=negated)
        if self._has_parents and table.entries is None:
            self._parameters.miss(self._name, f"subdomains of the domains in its {table.kind}: table are not matched")
        self._items += [negate_if(negated, item) for item in items]

    def build(self) -> Domains:
        """Return the list of all items that were added."""
        names = tuple(pattern for pattern, is_included in self._is_included.items() if is_included)
        items = self._items
        if not self._is_relay and not self._hidden and self._has_exceptions():
            items = list(names)  # the lists are joined, and an exception must not hide a domain of a later list
        excluded = [pattern for pattern, is_included in self._is_included.items() if not is_included]
        exceptions = tuple(pattern for pattern in excluded if any(map(self._is_included.get, list_wider(pattern))))
        return Domains(tuple(dict.fromkeys(items)), names, tuple(self._hidden), exceptions, self._has_hidden_exceptions)

    def _record_keys(self, keys: list[str], *, negated: bool) -> list[str]:
        """Record that the list includes or excludes some domains, and return their patterns."""
        patterns = [pattern for key in keys for pattern in self._convert_domain(key)]
        for pattern in patterns:
            if not any(wider in self._is_included for wider in list_wider(pattern)):  # the first match decides
                self._is_included.setdefault(pattern, not negated)
        return patterns

    def _record_hidden(self, table: Table, *, negated: bool) -> None:
        """Record a table whose domains cannot be enumerated."""
        if negated or self._has_exceptions():
            self._has_hidden_exceptions = True
        if not negated:
            self._hidden.append(table)

    def _has_exceptions(self) -> bool:
        return any(item.startswith("!") for item in self._items)

    def _convert_domain(self, key: str) -> list[str]:
        """Return the patterns for one domain. There are none for a key that matches no domain in Postfix."""
        if not is_domain(key):
            return []
        if key.startswith("."):
            return [f"*{key}"] if self._has_dotted else []
        return [key, f"*.{key}"] if self._has_parents else [key]


def list_wider(pattern: str) -> list[str]:
    """Return the `*.domain` patterns that match all that a domain or another such pattern matches, nearest first."""
    return [f"*{parent}" for parent in list_parents(pattern.removeprefix("*."), dotted=True)]


def parse_network(text: str) -> IPv4Network | IPv6Network | None:
    """Parse an address or network, with or without Postfix's brackets. Return None for any other text."""
    if "." in text.partition("/")[2]:  # Python accepts a mask such as /255.0.0.0, but Postfix does not
        return None
    try:
        return ip_network(re.sub(r"^\[([^\]]*)\]", r"\1", text))
    except ValueError:
        return None


def is_domain(key: str) -> bool:
    """Return True if a key of a table is a domain or `.domain`, and not an address, a next hop or a wildcard."""
    try:
        parse_domain(key)
    except ValueError:
        return False
    return not any(sign in key for sign in "*@[:")


def _convert_network(parameters: Parameters, name: str, finder: TableFinder, word: str) -> Iterator[str]:
    """Yield the items for node.toml that stand for one item of a list of networks. Raises Unusable."""
    negated, item = split_negation(word)
    if (network := parse_network(item)) is not None:
        if not (isinstance(network, IPv6Network) and network.network_address.ipv4_mapped):  # it never matches
            yield negate_if(negated, str(network))
    elif is_table_name(item):
        table = finder.open(item)
        keys = table.entries or ()
        if table.is_plain and any(parse_network(key) is None for key in keys):
            if negated:
                raise Unusable("it has exceptions by host name")
            parameters.miss(name, "the keys of its table that are not IP addresses do not match")
        yield negate_if(negated, table.name)
    elif "/" in item or negated:
        raise Unusable(f"{word} is not a valid network")
    elif item.lower() in ("localhost", "localhost.localdomain"):
        yield from ("127.0.0.1/32", "::1/128")
    else:
        parameters.miss(name, f"clients are not recognised by host name; add the addresses of {item}")


def _find_wrong_version(word: str) -> int | None:
    """Return the IP version of an item that is an address with a wrong prefix or mask, such as 10.0.0.1/8."""
    item = word.lstrip("!")
    address = parse_network(item.partition("/")[0])
    return address.version if address is not None and parse_network(item) is None else None


def _omit_versions(items: Iterator[str], versions: set[int]) -> Iterator[str]:
    """Yield the items that match no client of some IP versions. Raises Unusable at a table, which may match any."""
    for item in items:
        network = parse_network(item.lstrip("!"))
        if network is None and versions:
            raise Unusable("a table follows a network that is not valid")
        if network is None or network.version not in versions:
            yield item


def _has_only_networks(parameters: Parameters, path: str, written: list[str]) -> bool:
    """Return True if the node can read a file of networks itself, since it names nothing but networks."""
    names_files = re.search(r"(?m)^(?:[^#\n]*[ \t,!])?/", parameters.machine.read(path))
    return not names_files and all(parse_network(item.lstrip("!")) for item in written)


def _has_dotted_key(keys: list[str]) -> bool:
    return any(key.startswith(".") for key in keys)
