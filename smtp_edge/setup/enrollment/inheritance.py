"""Decides what a new node inherits from the node.toml of an existing one, and lists what it does not inherit.

These rules are for a node with a single file. A cluster with a shared file needs none (`handover`).

A new node must never accept mail that the existing node would refuse. It gets the client networks of the existing
node's first listener together with that listener's access rules and limits. Some restrictions cannot be copied, because
they need files or programs of the other machine: a required login, required TLS, a load balancer, or a filter. The new
node then relays for nobody until the operator has set them up.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from smtp_edge.config.files.environment import list_required_variables
from smtp_edge.config.files.toml_text import build_toml
from smtp_edge.config.sections.listeners import ACCESS_LISTS, ListenerSettings
from smtp_edge.config.values.marks import Mark
from smtp_edge.config.values.section import list_marked
from smtp_edge.config.values.table_names import is_plain_item
from smtp_edge.setup.enrollment.shared_settings import LOCAL_KEYS, select_shared
from smtp_edge.setup.new_node.new_configuration import MACHINE_KEYS

LISTENER_KEYS = list_marked(ListenerSettings, Mark.INHERITED)
RESTRICTING_KEYS = list_marked(ListenerSettings, Mark.RESTRICTS_RELAYING)
RESTRICTING_SECTIONS = ("access", "limits", "sender_limit")
HARMLESS_SINKS = (
    *("aliases", "applier", "archive", "disclaimer", "dkim", "etrn"),
    *("lists", "maildir", "replicate", "rewrite", "sql", "webhook"),
)
"""The built-in sinks that have no say in who may relay. Any other sink is assumed to be a filter."""
OWN_KEYS = {
    "node": ("name", "hostname", "data_dir", "workers"),
    "cluster": ("ca", "certificate", "key", "authority"),
    "gossip": ("listen", "advertise", "join"),
    "mesh": ("listen", "advertise"),
    "admin": ("listen", "advertise", "peers", "peers_read_mail"),
}
"""The keys that are written into every new node.toml, so that the operator need not be told about them."""


@dataclass(frozen=True, slots=True)
class Inheritance:
    """The settings that a new node gets from an existing one."""

    clients: Sequence[str] = ()
    """The networks whose clients may relay."""
    shared: Mapping[str, Any] = field(default_factory=dict)
    """Whole sections of node.toml, such as smart hosts, routes and access rules."""
    listener: Mapping[str, Any] = field(default_factory=dict)
    """Keys of the new node's listener, other than its address and `allow_networks`."""
    left_out: Sequence[str] = ()
    """The names of the settings that are not copied."""
    closed: str = ""
    """A sentence that explains why `clients` is empty although the existing node has clients. Otherwise empty."""
    peers: str = "none"
    """The value of `admin.peers`, which says what commands on other nodes may do to the node."""
    files: Mapping[str, str] = field(default_factory=dict)
    """The files of a `Handover`. If there are any, they replace all of the above except `peers`."""
    peers_read_mail: bool = False
    """The value of `admin.peers_read_mail`."""

    def format_listener(self) -> str:
        """Format the keys of `listener` as lines of TOML."""
        return build_toml({"listener": self.listener}).partition("\n")[2].removesuffix("\n")

    def format_restrictions(self) -> str:
        """Format the access rules and limits as TOML sections."""
        return build_toml({name: self.shared[name] for name in RESTRICTING_SECTIONS if name in self.shared})

    def format_exits(self) -> str:
        """Format the sections that say where mail goes as TOML."""
        return build_toml({name: value for name, value in self.shared.items() if name not in RESTRICTING_SECTIONS})

    def describe(self) -> Iterator[str]:
        """Yield the sentences that tell the operator what the new node lacks."""
        if self.left_out:
            yield f"Not copied: {', '.join(self.left_out)}."
        if names := list_required_variables(self.format_listener() + build_toml(self.shared)):
            yield f"node.toml needs these environment variables: {', '.join(names)}."
        if self.closed:
            yield self.closed


def plan_inheritance(raw: Mapping[str, Any], written: Mapping[str, Any] | None = None) -> Inheritance:
    """Return what a new node inherits from the node whose parsed node.toml is `raw`.

    `written` is that file before its environment variables were expanded. Values are copied from there, so that no
    secret leaves the environment. `raw` decides what is copied, and gives the listener's name and client networks.
    """
    written = written or raw
    first = _get_first_listener(raw)
    name = first.get("name", "smtp")
    shared = _select_exits(written)
    if rules := _select_access_rules(raw, written, name):
        shared["access"] = rules
    if limits := _select_sender_limits(raw, written, name):
        shared["sender_limit"] = limits
    if "limits" in raw:
        shared["limits"] = written["limits"]

    clients = [str(network) for network in first.get("allow_networks", [])]
    closed = ""
    if clients and (restrictions := list(_find_restrictions(raw, first))):
        closed = explain_closed(f"the other node also has {', '.join(restrictions)}", clients)
        clients = []
    listener = {key: value for key, value in _get_first_listener(written).items() if key in LISTENER_KEYS}
    if "name" in listener:
        listener["name"] = name
    return Inheritance(clients, shared, listener, list(_list_left_out(raw, shared)), closed, **read_peer_rights(raw))


def read_peer_rights(raw: Mapping[str, Any]) -> dict[str, Any]:
    """Return the fields of an `Inheritance` that come from the section [admin] of a configuration."""
    admin = raw.get("admin", {})
    return {"peers": admin.get("peers", "none"), "peers_read_mail": admin.get("peers_read_mail") is True}


def _get_first_listener(sections: Mapping[str, Any]) -> Mapping[str, Any]:
    listeners: Sequence[Mapping[str, Any]] = sections.get("listener") or [{}]
    return listeners[0]


def _select_exits(written: Mapping[str, Any]) -> dict[str, Any]:
    """Return the sections that say where mail goes, without what applies only to the existing node's machine."""
    shared = select_shared(written)
    if "smart_host" in shared:
        shared["smart_host"] = [_drop_machine_keys(host) for host in shared["smart_host"]]
    if "mx" in shared:
        shared["mx"] = _drop_machine_keys(shared["mx"])
    if "route" in shared:  # nobody can log in at the new node, and mail of these routes never passes to other nodes
        shared["route"] = [route for route in shared["route"] if not route.get("users")]
    return shared


def _select_access_rules(raw: Mapping[str, Any], written: Mapping[str, Any], listener: str) -> list[Mapping[str, Any]]:
    """Return the access rules for a listener as they are written, or none if one of them cannot be copied."""
    if _has_access_tables(raw, listener):  # the others would decide differently without such a rule
        return []
    pairs = zip(raw.get("access", []), written.get("access", []), strict=True)
    rules = [rule for expanded, rule in pairs if _applies(expanded, listener)]
    return [{**rule, "listener": [listener]} if rule.get("listener") else rule for rule in rules]


def _select_sender_limits(raw: Mapping[str, Any], written: Mapping[str, Any], listener: str) -> list[Mapping[str, Any]]:
    """Return the `[[sender_limit]]` sections that count the mail of a listener, as they are written."""
    pairs = zip(raw.get("sender_limit", []), written.get("sender_limit", []), strict=True)
    limits = [limit for expanded, limit in pairs if listener in (expanded.get("listeners") or [listener])]
    return [{**limit, "listeners": [listener]} if limit.get("listeners") else limit for limit in limits]


def explain_closed(reason: str, clients: Sequence[str]) -> str:
    """Return the sentence that says why a new node does not relay for the networks `clients`."""
    return (
        f"This node relays for no client yet, because {reason}. "
        f"Set up the same restrictions in node.toml, and then add {', '.join(clients)} to allow_networks."
    )


def _drop_machine_keys(section: Mapping[str, Any]) -> dict[str, Any]:
    return {key: value for key, value in section.items() if key not in MACHINE_KEYS}


def _applies(rule: Mapping[str, Any], listener: str) -> bool:
    """Return True if an access rule can match a client of this listener that has not logged in."""
    return not rule.get("user") and listener in (rule.get("listener") or [listener])


def _has_access_tables(raw: Mapping[str, Any], listener: str) -> bool:
    """Return True if an access rule for this listener has tables or exceptions. Another machine may lack the files."""
    rules = [rule for rule in raw.get("access", []) if _applies(rule, listener)]
    return not all(is_plain_item(item) for rule in rules for key in ACCESS_LISTS for item in rule.get(key, []))


def _find_restrictions(raw: Mapping[str, Any], listener: Mapping[str, Any]) -> Iterator[str]:
    """Yield the names of the settings that restrict a listener's clients and cannot be copied."""
    yield from (key for key in RESTRICTING_KEYS if listener.get(key))
    if not all(map(is_plain_item, listener.get("allow_networks", []))):
        yield "tables or exceptions in allow_networks"
    if _has_access_tables(raw, listener.get("name", "smtp")):
        yield "tables or exceptions in access rules"
    if listener.get("tls") == "implicit":
        yield "implicit TLS"
    for sink in raw.get("sink", []):
        if sink.get("use") not in HARMLESS_SINKS:
            yield f"the sink {sink.get('name') or sink.get('use')}"


def _list_left_out(raw: Mapping[str, Any], shared: Mapping[str, Any]) -> Iterator[str]:
    """Yield the names of the settings in `raw` that a new node neither inherits nor gets its own values for."""
    yield from _list_left_out_inbound(raw, has_access="access" in shared)
    yield from _list_left_out_exits(raw)
    for section, value in raw.items():
        if section in shared or section in ("listener", "access"):
            continue
        if isinstance(value, list):
            yield from (f"{section}[{item.get('name') or item.get('use', '')}]" for item in value)
        elif isinstance(value, Mapping):
            yield from (f"{section}.{key}" for key in value if key not in OWN_KEYS.get(section, ()))


def _list_left_out_inbound(raw: Mapping[str, Any], *, has_access: bool) -> Iterator[str]:
    """Yield the listeners, their keys and the access rules that are not copied. `has_access` is True if any rule is."""
    first, *others = raw.get("listener") or [{}]
    name = first.get("name", "smtp")
    written = (*LISTENER_KEYS, "listen", "loopback", "allow_networks")
    yield from (f"listener[{name}].{key}" for key in first if key not in written)
    yield from (f"listener[{other.get('name', 'smtp')}]" for other in others)
    rules = enumerate(raw.get("access", []))
    yield from (f"access[{number}]" for number, rule in rules if not has_access or not _applies(rule, name))


def _list_left_out_exits(raw: Mapping[str, Any]) -> Iterator[str]:
    """Yield the routes, and the keys of smart hosts and of [mx], that are not copied."""
    yield from (f"route[{route.get('name', 'default')}]" for route in raw.get("route", []) if route.get("users"))
    for host in raw.get("smart_host", []):
        yield from (f"smart_host[{host.get('name')}].{key}" for key in host if key in (*MACHINE_KEYS, *LOCAL_KEYS))
    yield from (f"mx.{key}" for key in raw.get("mx", {}) if key in MACHINE_KEYS)
