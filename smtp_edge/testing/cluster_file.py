"""Reads a team's `cluster.toml` for a test, in the same way for the fixture `smtp_cluster` and for `Mesh.cluster`.

The result has only what `smtp_edge.testing.allowed` lists. Every smart host in it is an SMTP server on loopback, and
every secret is a file in a folder of the test's own. Variables are expanded only in the values that are kept, so those
for secrets and addresses need not be set.
"""

import os
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, get_args

from router.class_ids import MX_VIA
from smtp_edge.config.files.code_files import shorten_use
from smtp_edge.config.files.environment import escape_values, expand_environment
from smtp_edge.config.files.reach import leaves_out
from smtp_edge.config.files.repository_files import resolve_in_repository
from smtp_edge.config.files.shared_file import Sources, read_sources
from smtp_edge.config.files.toml_file import parse_toml
from smtp_edge.config.load import ConfigurationError, Problem, load_sources
from smtp_edge.config.presets import apply_preset
from smtp_edge.config.routes import has_credentials
from smtp_edge.config.sections.links import LinkSettings, list_unmatched
from smtp_edge.config.settings import Settings, SinkSettings, SmartHostSettings, sink_names
from smtp_edge.config.values.section import SectionError, list_keys, parse_section
from smtp_edge.testing.allowed import KEPT, REPLACED, SINK_FILES, SINKS
from smtp_edge.testing.local_tables import find_obstacle
from smtp_edge.testing.sink_roles import RouteInputs, may_route

LOOPBACK = "127.0.0.1"
CERTIFICATE_FILE = "tls.pem"
"""The file with the certificate and the key of all listeners and stand-ins."""
PASSWORD_FILE = "password"
ANY_PASSWORD = {"name": "any-password", "use": "smtp_edge.testing.fixture.logins:AnyPassword"}
"""The `[[auth]]` section of all listeners that offer a login."""
NODES_MAX = 50
VERIFYING_TLS = ("starttls", "implicit", "dane")
TABLE_ADVICE = "put a text copy of its table beside the file, or give it another table in `settings`"
SINK_ADVICE = "name it in `sinks` to let it run"

Table = dict[str, Any]
Nodes = int | Mapping[str, Sequence[str]]
"""A number of nodes, which are named mx1, mx2 and so on, or else the tags of each node by its name."""


@dataclass(frozen=True, slots=True)
class ClusterFile:
    """What a test uses of a configuration."""

    sources: Sources
    shared: Table
    """The sections for all nodes, as they would be written in a file. Listeners and smart hosts have no ports yet."""
    nodes: dict[str, Table]
    """The section `[node]` of each node, by name."""
    left_out: list[str]
    """A description of each part of the file that the test runs without."""
    doubts: list[str]
    """A sentence with a remedy for each omission because of which mail may take another way than it really does."""
    apis: dict[str, SmartHostSettings]
    """The smart hosts that really are HTTP APIs, by name."""
    reached_by: dict[str, Sequence[str]]
    """The `reached_by` of each smart host, and of `mx`, that names some node of the test."""

    def load(self, node: str) -> Settings:
        """Return the settings of one node. Raises ConfigurationError."""
        sections = self.shared | {"node": self.nodes[node]}
        try:
            return load_sources(Sources(self.sources.path, sections), files=False)[0]
        except ConfigurationError as error:
            raise self.sources.refuse(error.problems) from None


def read_cluster_file(
    path: Path,
    nodes: Nodes,
    own_folder: Path,
    *,
    sinks: Collection[str] = (),
    settings: str = "",
    import_paths: Sequence[str] = (),
) -> ClusterFile:
    """Read a cluster.toml, or a node.toml as a model for all nodes. Raises ConfigurationError.

    The result names secrets in `own_folder`, which the caller creates. `sinks` are the names or `use` values of further
    sinks to keep. `settings` is TOML text that overrides the file as a node.toml would. `import_paths` are the folders
    with the source of the team's own sinks.
    """
    sources = read_sources(path, remedy="")
    try:
        own = parse_toml(str(settings))
    except ValueError as error:
        raise sources.refuse([Problem("", f"the test's `settings` are not valid TOML: {error}")]) from None
    written = Sources(own=own, shared=sources.merge()).merge()
    reader = _Reader(sources.folder, own_folder, [sinks] if isinstance(sinks, str) else sinks, import_paths)
    try:
        shared = escape_values(reader.read(written))
        _check_new_hosts(written, sources.merge())
        node_sections = _list_nodes(nodes, shared.pop("node"))
        reached_by = reader.read_reach(written, list(node_sections))
        reader.check_links(list(node_sections))
    except SectionError as error:
        raise sources.refuse(error.problems) from None
    left_out = list(dict.fromkeys(reader.left_out))
    return ClusterFile(sources, shared, node_sections, left_out, reader.doubts, reader.apis, reached_by)


@dataclass(slots=True)
class _Reader:
    """Turns the sections of a file into those of a test. Its methods raise SectionError for mistakes in the file."""

    file_folder: Path
    own_folder: Path
    named_sinks: Collection[str]
    import_paths: Sequence[str]
    left_out: list[str] = field(default_factory=list)
    doubts: list[str] = field(default_factory=list)
    apis: dict[str, SmartHostSettings] = field(default_factory=dict)
    route_inputs: RouteInputs = field(default_factory=RouteInputs)
    links: Sequence[LinkSettings] = ()

    def read(self, written: Table) -> Table:
        """Return the sections for the test, with their variables expanded and their paths absolute."""
        written = {"node": {}, "listener": [{}], "smart_host": [], "access": [], "sink": [], **written}
        kept = {kind: self._filter(kind, value) for kind, value in written.items() if self._keeps_section(kind)}
        if unset := expand_environment(kept, os.environ):
            raise SectionError(unset)
        resolve_in_repository(kept, self.file_folder)
        parsed = parse_section(Settings, kept)
        self.route_inputs = RouteInputs.find(parsed)
        self.links = parsed.link
        kept["sink"] = self._select_sinks(kept["sink"], written["sink"], parsed.sink)
        stores = {sink["name"] for sink in kept["sink"]}
        hosts = zip(kept["smart_host"], written["smart_host"], parsed.smart_host, strict=True)
        kept["smart_host"] = [
            own if host.sink in stores else self._stand_in(own, old, host) for own, old, host in hosts
        ]
        kept["listener"] = list(map(self._open_listener, kept["listener"], written["listener"], strict=True))
        rules = enumerate(kept["access"], 1)
        kept["access"] = [rule for number, rule in rules if self._is_local("access", rule, f"[[access]] {number}")]
        if any("auth" in listener for listener in kept["listener"]):
            kept["auth"] = [ANY_PASSWORD]
        for section in kept.get("tls", ()):
            section["level"] = section["level"].replace("dane", "verified")
        return kept

    def read_reach(self, written: Table, nodes: Sequence[str]) -> dict[str, Sequence[str]]:
        """Return `ClusterFile.reached_by`. If that key names none of the `nodes`, they all reach the host."""
        sections = {host["name"]: host for host in written.get("smart_host", ())} | {MX_VIA: written.get("mx", {})}
        reach = {}
        for name, section in sections.items():
            key = {"reached_by": section.get("reached_by")}
            if key["reached_by"] and not all(leaves_out(key, node) for node in nodes):
                reach[name] = key["reached_by"]
            elif key["reached_by"]:
                self.doubts.append(
                    f"`reached_by` of {name} names no node of the test, so every node reaches it: "
                    "give the nodes their real names in `nodes`"
                )
        return reach

    def check_links(self, nodes: Sequence[str]) -> None:
        """Note a doubt for each pattern of `[[link]]` that names none of the `nodes`."""
        for pattern in list_unmatched(self.links, nodes):
            self.doubts.append(
                f"{pattern} in [[link]] names no node of the test: give the nodes their real names in `nodes`"
            )

    def _keeps_section(self, kind: str) -> bool:
        """Return True if sections of this kind are read. An unknown kind is kept, so that the parser reports it."""
        if kind in KEPT or kind not in list_keys(Settings):
            return True
        if kind not in REPLACED:
            self.left_out.append(_name_section(kind))
        return False

    def _filter(self, kind: str, value: Any) -> Any:
        """Return a section or a list of sections with only the allowed keys, and those that the parser refuses."""
        if isinstance(value, list):
            return [self._filter(kind, section) for section in value]
        if kind not in KEPT or not isinstance(value, dict):
            return value
        dropped = value.keys() & list_section_keys(kind) - KEPT[kind]
        self.left_out += [f"{key} in {_name_section(kind)}" for key in sorted(dropped - REPLACED.get(kind, set()))]
        section = {key: item for key, item in value.items() if key not in dropped}
        if kind == "node":
            section["name"] = "model"
        elif kind == "sink":
            section["with"] = self._filter_sink_settings(value)
        return section

    # -- sinks ---------------------------------------------------------------------------------------------------------

    def _is_named(self, sink: Table) -> bool:
        return any(name in _list_names(sink) for name in self.named_sinks)

    def _filter_sink_settings(self, sink: Table) -> Any:
        """Return the settings of a sink that are read: all if the test has named it, and otherwise allowed ones."""
        given = sink.get("with", {})
        if self._is_named(sink) or not isinstance(given, dict):
            return given
        use = str(sink.get("use"))
        return {key: value for key, value in given.items() if key in SINKS.get(use, ()) and key != SINK_FILES.get(use)}

    def _select_sinks(self, kept: list[Table], written: list[Table], parsed: Sequence[SinkSettings]) -> list[Table]:
        """Return the sinks that run in the test, each with the name that it has in the whole file."""
        known = {name for sink in written for name in _list_names(sink)}
        if unknown := [name for name in self.named_sinks if name not in known]:
            raise SectionError([Problem("", f"has no [[sink]] {unknown[0]!r}, which the test names")])
        sinks = zip(kept, written, sink_names(parsed), strict=True)
        return [
            sink | {"name": name} for sink, old, name in sinks if self._is_named(old) or self._admit(sink, old, name)
        ]

    def _admit(self, sink: Table, written: Table, name: str) -> bool:
        """Return True if a sink needs nothing outside, and then give it a file of the test's for that of its own."""
        use = written["use"]
        given = written.get("with", {})
        if use not in SINKS:
            self._leave_out_sink(sink["use"], name, SINK_ADVICE)
            return False
        if others := sorted(given.keys() - SINKS[use]):
            self._leave_out_sink(use, f"{name} (it sets {', '.join(others)})", SINK_ADVICE)
            return False
        if obstacle := find_obstacle("sink", sink):
            self._leave_out_sink(use, f"{name} ({obstacle})", TABLE_ADVICE)
            return False
        if given.get(SINK_FILES.get(use)):
            sink["with"][SINK_FILES[use]] = str(self.own_folder / use)
        return True

    def _leave_out_sink(self, use: str, description: str, advice: str) -> None:
        self.left_out.append(f"[[sink]] {description}")
        if may_route(use, self.import_paths, self.route_inputs):
            self.doubts.append(f"[[sink]] {description} is left out, but may route mail: {advice}")

    def _is_local(self, kind: str, section: Table, description: str) -> bool:
        """Return True if a section has only tables and files that a test can use. Otherwise note it as left out."""
        if obstacle := find_obstacle(kind, section):
            self.left_out.append(f"{description} ({obstacle})")
        return not obstacle

    # -- listeners and smart hosts -------------------------------------------------------------------------------------

    def _open_listener(self, kept: Table, written: Table) -> Table:
        """Return a listener on loopback, at which the test counts as a client from the listener's own networks."""
        name = kept.get("name", "smtp")
        listener: Table = {"name": name, "listen": f"{LOOPBACK}:0"}
        for key, value in kept.items():
            if self._is_local("listener", {key: value}, f"{key} in [[listener]] {name}"):
                listener[key] = value
        for key in ("allow_networks", "legacy_networks"):
            if written.get(key):
                listener[key] = [LOOPBACK]
        if written.get("certificate"):
            listener["certificate"] = str(self.own_folder / CERTIFICATE_FILE)
        if written.get("auth") or written.get("auth_users"):
            listener["auth"] = ANY_PASSWORD["name"]
        return listener

    def _stand_in(self, kept: Table, written: Table, parsed: SmartHostSettings) -> Table:
        """Return a smart host on loopback with the limits, the TLS level and the need for a login of the real one."""
        host = apply_preset(parsed)
        if host.is_api:
            self.apis[host.name] = host
        if written.get("elsewhere") and not written.get("reached_by"):
            self.doubts.append(
                f"[[smart_host]] {host.name} is `elsewhere`, but here every node reaches it: "
                "if a real node does, put that node's keys for it into `settings`, with `elsewhere = false`"
            )
        section = {key: getattr(host, key) for key in host.given & KEPT["smart_host"]} | kept
        for key in ("provider", "protocol", "sink", "other_recipients"):
            section.pop(key, None)
        section["host"] = LOOPBACK
        section["limits"] = list(map(str, host.limits))
        section["canary"] = host.takes_canaries
        section["tls"] = host.tls
        if host.sink or host.tls in VERIFYING_TLS:
            section["tls"] = "starttls"
            section["tls_ca"] = str(self.own_folder / CERTIFICATE_FILE)
        if has_credentials(host) or any(map(written.get, ("user", "certificate", "elsewhere"))):
            section["user"] = "test"
            section["password_file"] = str(self.own_folder / PASSWORD_FILE)
            section["password_without_tls"] = section["tls"] == "none"
        return section


def _list_names(sink: Table) -> list[object]:
    """Return the names by which a test can ask for a sink."""
    use = sink.get("use", "")
    return [sink.get("name"), use, shorten_use(use)]


def list_section_keys(kind: str) -> set[str]:
    """Return all keys that a section of this kind can have."""
    annotation = list_keys(Settings)[kind].type
    return set(list_keys(next(iter(get_args(annotation)), annotation)))


def _check_new_hosts(written: Table, file: Table) -> None:
    """Raise SectionError if a test's settings add a smart host without a server, as a misspelt name does."""
    names = [host["name"] for host in file.get("smart_host", ())]
    for host in written.get("smart_host", ()):
        if host["name"] not in names and not any(map(host.get, ("host", "provider", "protocol", "sink", "socket"))):
            text = (
                f"has no [[smart_host]] {host['name']!r} for the test's `settings` to change, only {', '.join(names)}"
            )
            raise SectionError([Problem("", text)])


def _name_section(kind: str) -> str:
    return f"[[{kind}]]" if isinstance(list_keys(Settings)[kind].default, tuple) else f"[{kind}]"


def _list_nodes(nodes: Nodes, model: Table) -> dict[str, Table]:
    """Return the section `[node]` of each node, by name. Raises SectionError."""
    count = len(nodes) if isinstance(nodes, Mapping) else nodes
    if not (isinstance(count, int) and 1 <= count <= NODES_MAX):
        text = f"`nodes` must be a number from 1 to {NODES_MAX}, or a dict of names and their tags, not {nodes!r}"
        raise SectionError([Problem("", text)])
    if not isinstance(nodes, Mapping):
        nodes = {f"mx{number}": model.get("tags", []) for number in range(1, count + 1)}
    return {name: model | {"name": name, "hostname": f"{name}.test", "tags": tags} for name, tags in nodes.items()}
