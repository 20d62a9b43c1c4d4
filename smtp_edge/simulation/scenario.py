"""Reads the TOML files of `smtpmesh simulate`, which describe a mesh and the failures that happen to it.

# mesh.toml                          # failover.toml
[[host]]                             [[event]]
name = "s1"                          at = 10
capacity_mps = 40                    do = "kill"
[[relay]]                            what = "s1"
name = "a"                           [[event]]
exits = ["s1"]                       at = 20
[[load]]                             do = "restart"
relay = "a"                          what = "s1"
rate_mps = 30
"""

import math
from collections.abc import Sequence
from pathlib import Path
from typing import Annotated, Any, Literal

from msgspec import Meta, field
from msgspec.structs import asdict, replace

from router.policy import OVERFLOW_AFTER_S
from smtp_edge.config.load import ConfigurationError, read_toml
from smtp_edge.config.sections.links import LinkSettings
from smtp_edge.config.values.section import Section, SectionError, parse_section
from smtp_edge.config.values.types import Name, Seconds, Tags
from smtp_edge.simulation.clients import DOMAIN
from smtp_edge.simulation.mesh import Mesh
from smtp_edge.simulation.smtp.server import REPLY_SPREAD
from smtp_edge.simulation.topology import MeshError
from smtp_edge.testing.faults import HangStage, HostReply, Stage

HOUR_S = 3600.0

Rate = Annotated[float, Meta(gt=0, le=1_000_000)]
Share = Annotated[float, Meta(ge=0, le=1)]


class ReplySection(Section):
    """A rule by which a simulated smart host refuses mail: one item of `replies` in a TOML file."""

    code: Annotated[int, Meta(ge=400, le=599)] | None = None
    reply: str = ""
    """The whole reply as the host gives it, in place of `code`, `status` and `text`."""
    at: Stage = "rcpt"
    sender: str = "*"
    recipient: str = "*"
    beyond_per_minute: Annotated[int, Meta(ge=0)] = 0
    status: str = ""
    text: str = "Refused"


class HostSection(Section):
    """[[host]]: a smart host."""

    name: Name
    capacity_mps: Rate = math.inf
    """The messages a second that the simulated smart host accepts."""
    connection_bandwidth_mbps: Rate = math.inf
    """The megabits a second that the host reads on each connection."""
    error_rate: Share = 0.0
    tags: Tags = ()
    size_bytes_max: Annotated[int, Meta(ge=0)] = 0
    """Relays send no larger messages to the host; 0 means no limit."""
    greylist_s: Seconds = 0.0
    """The simulated host greylists each pair of sender and recipient for this many seconds after its first attempt."""
    messages_per_minute: Annotated[int, Meta(ge=0)] = 0
    """All relays together keep to this limit, and the host answers 450 beyond it; 0 means no limit."""
    limits: tuple[str, ...] = ()
    """Rates and quotas that the host enforces and the relays know, such as `14/second`."""
    hidden_limits: tuple[str, ...] = ()
    """Rates and quotas that the host enforces and the relays have to learn."""
    hidden_address_limits: tuple[str, ...] = ()
    """Like `hidden_limits`, but the host counts the mail of each relay separately."""
    lockout_s: Seconds = 0.0
    """A host whose limit is exceeded defers all mail until nobody has tried it for this many seconds."""
    hidden_connections_max: Annotated[int, Meta(ge=0)] = 0
    """The host works on only this many messages at a time, which the relays have to learn; 0 means no limit."""
    hidden_session_messages_max: Annotated[int, Meta(ge=0)] = 0
    """The host takes only this many messages in one session; 0 means no limit."""
    slow_steps: dict[HangStage, float] = field(default_factory=dict)
    """The seconds that the host always needs for some steps, such as `{ ehlo = 5 }`."""
    replies: tuple[ReplySection, ...] = ()
    """The rules by which the simulated smart host refuses or defers mail."""
    reply_delay_s: Seconds = 0.0
    """The mean time from the final dot to its reply."""
    reply_spread: Annotated[float, Meta(ge=0, le=3)] = REPLY_SPREAD
    """The standard deviation of the logarithm of the host's times for a message; 0 makes them constant."""
    cost: Annotated[int, Meta(ge=0, le=1000)] = 0
    backup: bool = False
    """The host carries mail only while no other host of the route takes any."""
    share: Share = 0.0
    """The part of the mail of each of its routes that the host gets at least, whatever its `cost`."""
    connections_max: Annotated[int, Meta(ge=1, le=1000)] | None = None
    """Most connections from the whole cluster. Without this key, each relay opens up to 50."""


class MxSection(Section):
    """[[mx]]: the MX hosts that some domains share. The keys are the arguments of `Mesh.mx`."""

    name: Name
    domains: tuple[str, ...] = ("*",)
    capacity_mps: Rate = math.inf
    connection_bandwidth_mbps: Rate = math.inf
    reply_delay_s: Seconds = 0.0
    replies: tuple[ReplySection, ...] = ()
    limits: tuple[str, ...] = ()
    """The rates at which each relay sends to these hosts, as in a `[[site]]` of node.toml."""
    hidden_connections_max: Annotated[int, Meta(ge=0)] = 0
    """The hosts accept only this many connections from each relay, which the relays have to learn; 0 = no limit."""
    blocks: tuple[Name, ...] = ()
    """The relays whose mail the hosts refuse because of their addresses."""


class RelaySection(Section):
    """[[relay]]: a node of the cluster, and the hosts that it can reach."""

    name: Name
    exits: tuple[Name, ...] = ()
    tags: Tags = ()
    workers: Annotated[int, Meta(ge=1)] = 1


class NodeSection(Section):
    """[[node]]: a relay with the settings of a node.toml, whose path is relative to this file."""

    path: Path


class ClusterSection(Section):
    """[cluster]: relays that share a cluster.toml, whose path is relative to this file. See `Mesh.cluster`."""

    path: Path
    nodes: int = 2
    sinks: tuple[str, ...] = ()
    settings: str = ""
    rate_mps: Annotated[float, Meta(ge=0, le=1_000_000)] = 0.0
    """The messages a second that clients submit to all these relays together, besides those of `[[load]]`."""


class RouteSection(Section):
    """A `[[route]]` section of a simulation's mesh.toml, whose keys mean the same as in node.toml."""

    name: Name
    domains: tuple[str, ...] = ("*",)
    via: tuple[Name, ...] = ()
    """The names of the smart hosts by which the route's mail may leave. If it is empty, all of them may be used."""
    require_tags: Tags = ()
    forbid_tags: Tags = ()
    transit: bool = True
    overflow_after_s: Annotated[float, Meta(ge=0, le=604_800)] = OVERFLOW_AFTER_S
    resend_after_s: Annotated[float, Meta(ge=5, le=3600)] | None = None


class WaySection(Section):
    """A `[[way]]` section of mesh.toml, which sets the capacity, latency and losses of the link from a relay to a next
    hop.

    Links without such a section are fast and reliable.
    """

    from_: Name = field(name="from")
    to: Name
    capacity_mps: Rate = math.inf
    bandwidth_mbps: Rate = math.inf
    """The megabits a second that the messages and second copies on the link share."""
    latency_s: Seconds = 0.002
    loss: Share = 0.0
    lost_replies: Share = 0.0
    buffer_s: Seconds = 0.0
    """The time that the line needs to empty its buffer, in which all packets wait while the line is full."""
    forget_idle_s: Annotated[float, Meta(gt=0)] = math.inf
    """A firewall forgets connections that are idle for longer."""


class UplinkSection(Section):
    """[[uplink]]: a line that the links from some relays share. The keys are the arguments of `Mesh.uplink`."""

    relays: tuple[Name, ...]
    bandwidth_mbps: Rate
    to: tuple[Name, ...] = ()
    """The next hops that lie behind the line. Without this key, these are all hosts and all other relays."""
    buffer_s: Seconds = 0.0
    forget_idle_s: Annotated[float, Meta(gt=0)] = math.inf


class LoadSection(Section):
    """A `[[load]]` section of mesh.toml, which describes the mail that simulated clients submit to a relay."""

    relay: Name
    rate_mps: Rate
    domain: str = DOMAIN
    sender: str = ""
    """The sender of all messages. Without this key, each message has its own."""
    recipient: str = ""
    """The recipient of all messages, instead of an address at `domain`."""
    since: Seconds = 0.0
    until: Seconds = math.inf
    size_bytes: Annotated[int, Meta(ge=0, le=1_000_000_000)] = 0
    """The size of each message; 0 means a short one."""
    fallback: tuple[Name, ...] = ()
    """Relays that the clients try next when one is dead or answers 4yz."""
    domains: Annotated[int, Meta(ge=1, le=1_000_000)] = 1
    """If more than 1, the messages go in turn to this many subdomains of `domain`."""


class CanarySection(Section):
    """[canary]: the relays send test messages. The keys are the arguments of `Mesh.canary`."""

    interval_s: float = 300.0
    timeout_s: float = 300.0
    idle_interval_s: float = 0.0
    mx: tuple[Name, ...] = ()


class MeshFile(Section):
    """The contents of the file that describes a simulated mesh (mesh.toml): hosts, relays, routes, links and load."""

    seed: int = 1
    duration_s: Annotated[float, Meta(gt=0, le=604_800)] = 60.0
    copies: Literal[1, 2, "auto"] = 1
    copies_takeover: Literal["majority", "alone"] = "majority"
    """The setting `queue.copies_takeover` of node.toml, for all simulated relays."""
    socket_buffer_bytes: Annotated[int, Meta(ge=0)] = 0
    """A relay writes the final dot when so much of the message has yet to pass its lines."""
    host: tuple[HostSection, ...] = ()
    mx: tuple[MxSection, ...] = ()
    relay: tuple[RelaySection, ...] = ()
    node: tuple[NodeSection, ...] = ()
    cluster: ClusterSection | None = None
    route: tuple[RouteSection, ...] = ()
    way: tuple[WaySection, ...] = ()
    uplink: tuple[UplinkSection, ...] = ()
    link: tuple[LinkSettings, ...] = ()
    load: tuple[LoadSection, ...] = ()
    canary: CanarySection | None = None


class EventSection(Section):
    """An `[[event]]` section of a scenario file, which schedules a failure, a repair or an operator's command."""

    at: Seconds
    do: Literal[
        "kill",
        "restart",
        "silence",
        "destroy",
        "stop",
        "freeze",
        "degrade",
        "change_line",
        "hang",
        "hang_disk",
        "recover",
        "delay_replies",
        "answer",
        "swallow",
        "deliver_late",
        "partition",
        "heal",
        "block",
        "unblock",
        "drain",
        "undrain",
        "pin",
        "hold",
        "release",
    ]
    what: str = ""
    """The name of the relay or host that the event affects. For `block` and `unblock`, the relay that sends."""
    to: str = ""
    """The name of the next hop, for the events `block`, `unblock` and `pin`, and for `degrade` and `change_line`."""
    class_id: str = "default"
    """For the event `pin`, the name of the route whose mail is pinned."""
    for_s: Annotated[float, Meta(gt=0)] | None = None
    """How long a pin or a freeze lasts (by default an hour), or a hang (by default until `recover`)."""
    speed: Share = 0.2
    error_rate: Share = 0.5
    bandwidth_mbps: Rate | None = None
    """For the event `change_line`, the new bandwidth. The next two keys are further arguments of `Mesh.change_line`."""
    other_uploads: Annotated[int, Meta(ge=0)] | None = None
    other_downloads: Annotated[int, Meta(ge=0)] | None = None
    share: Share = 1.0
    """For the events `hang`, `swallow` and `deliver_late`, the part of the host's mail that is affected."""
    delay_s: Seconds | None = None
    """The delay of `delay_replies`, of `deliver_late` (by default an hour), or of `hang` (by default without end)."""
    stage: HangStage = "rcpt"
    """Where the event `hang` makes sessions hang. The next four keys are further arguments of `Mesh.hang`."""
    sender: str = "*"
    recipient: str = "*"
    relays: tuple[Name, ...] = ()
    keeps: bool = True
    every_s: Annotated[float, Meta(gt=0)] | None = None
    """The time between repetitions of the event, if `times` is more than 1."""
    times: Annotated[int, Meta(ge=1, le=100_000)] = 1
    replies: tuple[ReplySection, ...] = ()
    """For the event `answer`, the rules by which the host refuses mail from now on. They replace its earlier ones."""
    one: tuple[Name, ...] = ()
    other: tuple[Name, ...] = ()
    """For the event `partition`, the names in the second of the two groups that are cut off from each other."""


class ScenarioFile(Section):
    """The contents of the file that lists the failures and other events of a simulation (failover.toml)."""

    event: tuple[EventSection, ...] = ()


def load_mesh(path: Path) -> MeshFile:
    """Read a file of hosts, relays and loads, or a cluster.toml. Raises ConfigurationError with all mistakes."""
    keys = read_toml(path).keys()
    if keys & {"listener", "smart_host", "include"} and "relay" not in keys:
        return MeshFile(cluster=ClusterSection(path))
    mesh_file = _load(path, MeshFile)
    if mesh_file.cluster is not None:
        mesh_file = change_cluster(mesh_file, path=path.parent / mesh_file.cluster.path)
    return replace(mesh_file, node=tuple(NodeSection(path.parent / node.path) for node in mesh_file.node))


def change_cluster(mesh_file: MeshFile, **keys: Any) -> MeshFile:
    """Return a mesh with other values in its `[cluster]`. Raises MeshError if there are values, but no such section."""
    if mesh_file.cluster is not None:
        return replace(mesh_file, cluster=replace(mesh_file.cluster, **keys))
    if keys:
        raise MeshError(f"only a cluster.toml takes {' and '.join(keys)}; this file declares its own relays and loads")
    return mesh_file


def load_scenario(path: Path) -> ScenarioFile:
    """Read a file of failures. Raises ConfigurationError, which lists all mistakes."""
    return _load(path, ScenarioFile)


def _load[Model: Section](path: Path, model: type[Model]) -> Model:
    try:
        return parse_section(model, read_toml(path))
    except SectionError as error:
        raise ConfigurationError(path, error.problems) from None


def read_mesh(topology: str | Path, scenario: str | Path | None = None, **arguments: Any) -> Mesh:
    """Return a mesh from the files that `smtpmesh simulate` takes, ready to run.

    `arguments` are passed to `Mesh`, except for those of `Mesh.cluster`. Raises ConfigurationError, which lists the
    mistakes of a file, or MeshError.
    """
    of_cluster = {key: arguments.pop(key) for key in ("nodes", "sinks", "settings") if key in arguments}
    mesh_file = change_cluster(load_mesh(Path(topology)), **of_cluster)
    return build(mesh_file, None if scenario is None else load_scenario(Path(scenario)), **arguments)


def build(
    topology: MeshFile, scenario: ScenarioFile | None = None, *, seed: int | None = None, **arguments: Any
) -> Mesh:
    """Return a mesh that is ready to run. Raises MeshError if its names do not fit together."""
    if topology.copies != 1:
        arguments = {"copies": topology.copies, "copies_takeover": topology.copies_takeover, **arguments}
    arguments = {"socket_buffer_bytes": topology.socket_buffer_bytes, **arguments}
    mesh = Mesh(seed=topology.seed if seed is None else seed, **arguments)
    try:
        declare(mesh, topology)
        plan(mesh, scenario or ScenarioFile())
    except BaseException:
        mesh.close()
        raise
    return mesh


def declare(mesh: Mesh, topology: MeshFile) -> None:
    """Add the hosts, relays and routes of a topology file to a simulated mesh.

    Raises MeshError if the file refers to a host or relay that it does not define.
    """
    for host in topology.host:  # the keys of each section are the arguments of its call
        mesh.host(**_read_arguments(host))
    for mx in topology.mx:
        mesh.mx(**_read_arguments(mx))
    for relay in topology.relay:
        mesh.relay(**asdict(relay))
    for node in topology.node:
        mesh.node(node.path)
    if topology.cluster is not None:
        _declare_cluster(mesh, topology.cluster)
    for route in topology.route:
        mesh.route(**asdict(route))
    if topology.canary is not None:
        mesh.canary(**asdict(topology.canary))
    for link in topology.link:
        mesh.link(*link.between, backup=link.backup)
    for way in map(asdict, topology.way):
        mesh.way(way.pop("from_"), way.pop("to"), **way)
    for uplink in topology.uplink:
        mesh.uplink(**asdict(uplink))
    for load in topology.load:
        mesh.load(**asdict(load))


def _declare_cluster(mesh: Mesh, cluster: ClusterSection) -> None:
    """Add the relays of a cluster.toml, and clients that turn to the other relays when theirs is down."""
    names = mesh.cluster(cluster.path, cluster.nodes, sinks=cluster.sinks, settings=cluster.settings)
    if cluster.rate_mps:
        for name in names:
            mesh.load(name, cluster.rate_mps / len(names), fallback=[other for other in names if other != name])


def plan(mesh: Mesh, scenario: ScenarioFile) -> None:
    """Schedule the events of `scenario` in `mesh`. Raises MeshError if an event names an unknown relay or host."""
    for event in scenario.event:
        if event.do not in ("heal", "partition") and not event.what:
            raise MeshError(f"the event at {event.at:g} s ({event.do}) does not say what")
        if event.times > 1 and event.every_s is None:
            raise MeshError(f"the event at {event.at:g} s ({event.do}) happens {event.times} times; say every_s, too")
        for number in range(event.times):
            planned = len(mesh.failures_to_come)
            _plan(mesh, replace(event, at=event.at + number * (event.every_s or 0.0)))
            if number:  # repetitions may go on beyond the end of the run
                del mesh.failures_to_come[planned:]


def _plan(mesh: Mesh, event: EventSection) -> None:
    match event.do:
        case "freeze":
            mesh.freeze(event.what, event.for_s or HOUR_S, at=event.at)
        case "degrade":
            mesh.degrade(event.what, to=event.to, speed=event.speed, error_rate=event.error_rate, at=event.at)
        case "hang":
            _plan_hang(mesh, event)
        case "hang_disk":
            mesh.hang_disk(event.what, at=event.at)
            if event.for_s:
                mesh.recover(event.what, at=event.at + event.for_s)
        case "delay_replies":
            if event.delay_s is None:
                raise MeshError(f"the event at {event.at:g} s (delay_replies) does not say delay_s")
            mesh.delay_replies(event.what, event.delay_s, at=event.at)
        case "answer":
            mesh.answer(event.what, *_read_replies(event.replies), at=event.at)
        case "swallow":
            mesh.swallow(event.what, share=event.share, at=event.at)
        case "deliver_late":
            mesh.deliver_late(
                event.what, HOUR_S if event.delay_s is None else event.delay_s, share=event.share, at=event.at
            )
        case _:
            _plan_plain(mesh, event)


def _plan_hang(mesh: Mesh, event: EventSection) -> None:
    keys = {key: getattr(event, key) for key in ("share", "sender", "recipient", "relays", "keeps")}
    delay_s = math.inf if event.delay_s is None else event.delay_s
    until = event.at + (event.for_s or math.inf)
    mesh.hang(event.what, event.stage, delay_s=delay_s, since=event.at, until=until, **keys)


def _plan_plain(mesh: Mesh, event: EventSection) -> None:
    """Schedule an event that concerns the network, or that needs only the name of a relay or host."""
    match event.do:
        case "partition":
            mesh.partition(event.one, event.other, at=event.at)
        case "heal":
            mesh.heal(at=event.at)
        case "block":
            mesh.block(event.what, event.to, at=event.at)
        case "unblock":
            mesh.unblock(event.what, event.to, at=event.at)
        case "change_line":
            keys = {key: getattr(event, key) for key in ("to", "bandwidth_mbps", "other_uploads", "other_downloads")}
            mesh.change_line(event.what, at=event.at, **keys)
        case "pin":
            mesh.pin(event.what, event.class_id, event.to, for_s=event.for_s or HOUR_S, at=event.at)
        case _:
            getattr(mesh, event.do)(event.what, at=event.at)


def _read_arguments(section: HostSection | MxSection) -> dict[str, Any]:
    return asdict(section) | {"replies": _read_replies(section.replies)}


def _read_replies(sections: Sequence[ReplySection]) -> list[HostReply]:
    try:
        return [_read_reply(section) for section in sections]
    except ValueError as error:
        raise MeshError(f"replies of a host: {error}") from None


def _read_reply(section: ReplySection) -> HostReply:
    if bool(section.code) == bool(section.reply):
        raise ValueError('each needs either code = 550, or the whole reply as reply = "550 5.7.1 text"')
    keys = asdict(section)
    whole = keys.pop("reply")
    keys["code"] = section.code or whole
    return HostReply(**keys)
