"""Simulates the gossip protocol of many nodes in virtual time, including failures of nodes and of the network.

A node can crash (`kill`: its peers see a reset), lose power (`vanish`: its peers see nothing), be suspended, restart
with or without its state, read slowly, and have a wrong wall clock. The transport behaves like
`gossip.transport.service`: connecting takes two round trips, and a refused connection differs from a timeout. If two
nodes connect to each other at once, the session that the smaller node id opened is kept.
"""

import hashlib
import heapq
import itertools
import random
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field

from gossip.linkstate import Key, Kind, LinkState, LinkStatus, NodeId, NodeInfo, Payload, Sessions, Version
from gossip.protocol.database import LinkStateDatabase, StoredRecord
from gossip.protocol.effects import Effects
from gossip.protocol.machine import Machine
from gossip.protocol.membership import Rings
from gossip.settings import GossipSettings
from gossip.status import GossipEvent
from gossip.wire.codec import decode_record, encode_body
from gossip.wire.frames import Aged, Announce, Chunk, Digest, Frame, Graft, Hello, Push, Record, Request
from gossip.wire.sharding import shard_links
from smtp_edge.simulation.gossip.cheap_identity import certificate_of, member_of, node_id_of, sign_as
from smtp_edge.simulation.gossip.layered_mapping import Layered
from smtp_edge.simulation.gossip.network import FirewallEntry, Network

WALL = 1_780_000_000
"""The Unix time on the nodes' clocks when a simulation begins."""
BEGIN_S = 1000.0
"""The monotonic time at which a simulation begins."""
SEGMENT_BYTES = 140
"""The overhead of a frame on the wire: gRPC 5, HTTP/2 9, TLS 22, TCP and IP 52, and 52 for the acknowledgement."""
ADVERTISEMENT_BYTES = 16
"""The overhead of each record in a frame."""
LINE_BYTES = 60
"""The size of one entry of a digest."""
BASE_LIFETIME_S = 86_400
"""The lifetime of the records with which a converged cluster begins."""
OUTBOX_BLOCKED = 32
"""A session counts as blocked when so many frames wait for a slow peer, as in `gossip.transport.service`."""
OUTBOX_OPEN = 4
"""A blocked session counts as open again when only so many frames wait."""
OUTBOX_MAX = 1000
"""A session is closed when so many frames wait."""


@dataclass(slots=True)
class Stream:
    """A simulated gossip connection between two nodes, with the frames that are under way in both directions."""

    one: NodeId
    other: NodeId
    dialled_by: NodeId
    open: set[NodeId] = field(default_factory=set)
    """The ids of those of the two nodes that have not closed the session yet."""
    arrives: dict[NodeId, float] = field(default_factory=dict)
    """For each end, the arrival time of the latest frame. Later frames must not arrive before it."""
    stuck: list[tuple[NodeId, Frame | None]] = field(default_factory=list)
    """The frames that wait for the end of a cut, each with its receiver. None stands for the closing of the stream."""
    unread: dict[NodeId, deque[Frame | None]] = field(default_factory=dict)
    """For each node that reads slowly, the frames that have arrived and that it has not read yet."""
    firewall: FirewallEntry = field(default_factory=lambda: FirewallEntry(BEGIN_S))

    def peer(self, node: NodeId) -> NodeId:
        """Return the other end of the session."""
        return self.other if node == self.one else self.one


@dataclass(slots=True)
class SimulatedNode:
    """One node of the gossip simulation: its real protocol state machine, and the state of its simulated transport."""

    node_id: NodeId
    name: str
    machine: Machine
    zone: str = ""
    wall_offset_s: int = 0
    alive: bool = True
    vanished: bool = False
    frozen_until: float = 0.0
    reads_every_s: float = 0.0
    """If the node is made to read slowly, the time that it takes for each frame of a session; otherwise 0."""
    timer_at: float = float("inf")
    streams: dict[NodeId, Stream] = field(default_factory=dict)
    links: tuple[LinkState, ...] = ()
    unmet_seeds: set[str] = field(default_factory=set)
    """The part of the state file that `Gossip.list_unmet_seeds` describes."""
    bytes_sent: int = 0
    frames_sent: int = 0
    incarnation: int = 0
    on_effects: Callable[[Effects], None] | None = None
    """Called with each output of the node's gossip state machine, if a simulated relay uses this node."""
    on_restart: Callable[[Machine], None] | None = None


class GossipWorld:
    """A simulated cluster. Build it with `converged` (all nodes know each other) or `fresh` (each knows one other)."""

    def __init__(self, *, seed: int, settings: GossipSettings | None = None, network: Network | None = None) -> None:
        self.settings = settings or GossipSettings()
        self.rng = random.Random(seed)
        self.network = network or Network(random.Random(seed + 1))
        self.now = BEGIN_S
        self.by_id: dict[NodeId, SimulatedNode] = {}
        self.nodes: list[NodeId] = []
        self.events: list[tuple[float, NodeId, GossipEvent]] = []
        self.losses: list[tuple[float, NodeId, NodeId, str]] = []
        """The sessions that nodes gave up and the peers that they reported as lost: (time, node, peer, reason)."""
        self.on_stored: Callable[[NodeId, Record], None] | None = None
        self.keeps_events = True
        self._heap: list[tuple[float, int, Callable[..., None], tuple[object, ...]]] = []
        """The pending events, earliest first: the time, a serial number, the function and its arguments."""
        self._serial = itertools.count()
        self._trace = hashlib.blake2b(digest_size=16)
        self._rings: dict[int, Rings] = {}
        self.handled = 0

    # -- building ------------------------------------------------------------------------------------------------------

    @classmethod
    def converged(
        cls,
        count: int,
        *,
        seed: int = 1,
        settings: GossipSettings | None = None,
        network: Network | None = None,
        zones: int = 1,
        infos: Sequence[NodeInfo] = (),
    ) -> GossipWorld:
        """Create a cluster that has run for a while, with equal databases and all sessions up that the network allows.

        `infos` has what each node advertises about itself. Without it, the nodes are numbered.
        """
        world = cls(seed=seed, settings=settings, network=network)
        ids = [node_id_of(index) for index in range(count)]
        infos = infos or [_info(index, f"zone-{index % zones}") for index in range(count)]
        zone_of = {node: info.zone for node, info in zip(ids, infos, strict=True)}
        rings = Rings.of(zone_of)
        neighbours = {}
        for node in ids:
            wanted = rings.neighbours(node, zone_of[node], lambda _: False)
            neighbours[node] = sorted(peer for peer in wanted if not world.network.blocked(node, peer))
        base: dict[Key, StoredRecord] = {}
        sums = [0] * 256
        payloads: dict[NodeId, dict[Kind, Payload]] = {}
        for index, node in enumerate(ids):
            links = _links(index)
            payloads[node] = {
                Kind.NODE: infos[index],
                Kind.LINKS: shard_links(links)[0][0],
                Kind.SESSIONS: Sessions(tuple(neighbours[node])),
            }
            for sequence, (kind, payload) in enumerate(payloads[node].items(), start=1):
                record = _record(node, kind, payload, sequence)
                base[record.key] = StoredRecord(record, world.now, world.now + BASE_LIFETIME_S, 0.0)
                sums[int(node[:2], 16)] = (sums[int(node[:2], 16)] + record.mark) % 2**64
        members = {node: member_of(certificate_of(node)) for node in ids}
        for index, node in enumerate(ids):
            database = LinkStateDatabase(
                "simulated", member_of, Layered(base), sums, Layered(members), expire_from=world.now + BASE_LIFETIME_S
            )
            machine = world._machine(node, WALL, database, zone_of)
            world._add(SimulatedNode(node, f"n{index}", machine, zone_of[node], links=_links(index)))
        for node in ids:
            world.by_id[node].machine.resume(payloads[node], neighbours[node], rings, world.now)
            for peer in neighbours[node]:
                stream = world.by_id[peer].streams.get(node) or Stream(node, peer, min(node, peer), {node, peer})
                world.by_id[node].streams[peer] = stream
            world._arm(world.by_id[node])
        return world

    @classmethod
    def fresh(
        cls, count: int, *, seed: int = 1, settings: GossipSettings | None = None, network: Network | None = None
    ) -> GossipWorld:
        """Create nodes that have never met. Each one dials the first."""
        world = cls(seed=seed, settings=settings, network=network)
        for index in range(count):
            world.join(index)
        return world

    def join(self, index: int, *, seed_node: NodeId | None = None, zone: str = "zone-0") -> NodeId:
        """Add a node, which dials `seed_node` or the first node until it knows a peer."""
        node = node_id_of(index)
        machine = self._machine(node, WALL, None, None)
        made = SimulatedNode(node, f"n{index}", machine, zone, links=_links(index))
        self._add(made)
        self._begin(made, index)
        if self.nodes[0] != node:
            self._dial_seed(node, seed_node or self.nodes[0], made.incarnation)
        return node

    def _begin(self, node: SimulatedNode, index: int) -> None:
        """Publish the first records of the node with the number `index`, and set its timer."""
        wall = self.wall(node)
        info = _info(index, node.zone)
        self._act(node, node.machine.publish(Kind.NODE, [info], self.now, wall))
        self._act(node, node.machine.publish(Kind.LINKS, shard_links(node.links)[0], self.now, wall))
        self._arm(node)

    def _machine(
        self, node: NodeId, epoch: int, database: LinkStateDatabase | None, zones: dict[NodeId, str] | None
    ) -> Machine:
        return Machine(
            node_id=node,
            cluster="simulated",
            certificate=certificate_of(node),
            sign=lambda message: sign_as(node, message),
            member_of=member_of,
            settings=self.settings,
            epoch=epoch,
            rng=random.Random(self.rng.getrandbits(64)),
            now=self.now,
            database=database,
            rings_of=self._rings_of,
            zones=zones,
        )

    def _rings_of(self, number: int, zones: dict[NodeId, str]) -> Rings:
        """Return the rings for a set of members, from a cache that all nodes share. `number` identifies that set."""
        if number not in self._rings:
            if len(self._rings) > 64:
                self._rings.clear()
            self._rings[number] = Rings.of(zones)
        return self._rings[number]

    def _add(self, node: SimulatedNode) -> None:
        self.by_id[node.node_id] = node
        self.nodes.append(node.node_id)

    # -- what happens to nodes -----------------------------------------------------------------------------------------

    def publish_links(self, node: NodeId, links: Iterable[LinkState]) -> None:
        """Let a node advertise new measurements of its links."""
        member = self.by_id[node]
        member.links = tuple(links)
        self.publish(node, Kind.LINKS, shard_links(member.links)[0])

    def publish(self, node: NodeId, kind: Kind, payloads: Sequence[Payload]) -> None:
        """Make `node` advertise records of the given `kind` with the contents `payloads`.

        Do nothing if the node is dead.
        """
        member = self.by_id[node]
        self.apply(member, lambda now, wall: member.machine.publish(kind, payloads, now, wall))

    def apply(self, node: SimulatedNode, change: Callable[[float, int], Effects]) -> None:
        """Call `change` with the clocks of a node, and carry out its effects. Do nothing if the node is dead."""
        if node.alive:
            self._act(node, change(self.now, self.wall(node)))
            self._arm(node)

    def kill(self, node: NodeId) -> None:
        """Kill a node, as `kill -9` does. Its connections are reset."""
        member = self.by_id[node]
        member.alive = False
        member.timer_at = float("inf")
        for peer, stream in list(member.streams.items()):
            stream.open.discard(node)
            self._send(stream, node, peer, None)
        member.streams.clear()

    def stop(self, node: NodeId) -> None:
        """Stop a node, as SIGTERM does. It announces that it leaves, and closes its connections."""
        member = self.by_id[node]
        self._act(member, member.machine.leave((), self.now, self.wall(member)))
        self.kill(node)

    def reset(self, one: NodeId, other: NodeId) -> None:
        """Break the connection between two nodes so that both notice at once."""
        stream = self.by_id[one].streams[other]
        self._push(self.now, self._deliver, stream, one, other, None)
        self._push(self.now, self._deliver, stream, other, one, None)

    def vanish(self, node: NodeId) -> None:
        """Cut the power or the network of a node. Its peers get no notice."""
        member = self.by_id[node]
        member.alive = False
        member.vanished = True
        member.timer_at = float("inf")
        for stream in member.streams.values():
            stream.open.discard(node)
        member.streams.clear()

    def freeze(self, node: NodeId, duration_s: float) -> None:
        """Suspend the process of a node for `duration_s` seconds. Its kernel keeps accepting data meanwhile."""
        member = self.by_id[node]
        member.frozen_until = max(member.frozen_until, self.now + duration_s)

    def read_slowly(self, node: NodeId, every_s: float) -> None:
        """Make a node read only one frame from each gossip session every `every_s` seconds.

        With infinity the node reads nothing, and 0 restores its normal speed.
        """
        member = self.by_id[node]
        member.reads_every_s = every_s
        for peer, stream in list(member.streams.items()):
            if stream.unread.get(node) and every_s < float("inf"):
                self._push(self.now, self._read, stream, peer, node)

    def restart(
        self, node: NodeId, *, keeps_state: bool = True, wall_offset_s: int | None = None, advertises: bool = True
    ) -> None:
        """Restart a killed node.

        With `keeps_state` it remembers the other members; a node that remembers none dials its seed node.
        Unless `advertises` is set, the caller publishes the first records of the node, and all other nodes are seeds.
        """
        member = self.by_id[node]
        before = member.machine
        if wall_offset_s is not None:
            member.wall_offset_s = wall_offset_s
        epoch = max(before.epoch + 1 if keeps_state else 0, self.wall(member))
        member.machine = self._machine(node, epoch, None, None)
        if keeps_state:
            self._restore_state(member, before)
        member.alive = True
        member.vanished = False
        member.frozen_until = 0.0
        member.incarnation += 1
        if member.on_restart is not None:
            member.on_restart(member.machine)
        if advertises:
            self._begin(member, self.nodes.index(node))
        known_peers = set(member.machine.database.nodes()) - {node}
        if not known_peers:
            others = [other for other in self.nodes if other != node]
            seeds = others[:1] if advertises else others
            for seed in seeds:
                self._dial_seed(node, seed, member.incarnation)

    def _restore_state(self, node: SimulatedNode, before: Machine) -> None:
        """Give a node's new state machine what a state file keeps of the old one: removals and the other members."""
        machine = node.machine
        machine.remove(list(before.notices.removals.values()), self.now, self.wall(node))
        machine.roster.by_node.update(
            (peer, entry) for peer, entry in before.roster.by_node.items() if peer != node.node_id
        )
        for record in before.database.records():
            if record.key.kind == Kind.NODE and record.key.origin != node.node_id:
                machine.restore(record, self.now, before.database.age_s(record.key, self.now))

    def partition(self, one: Iterable[NodeId], other: Iterable[NodeId]) -> None:
        """Cut two groups from each other."""
        self.network.partition(one, other)

    def heal(self) -> None:
        """End all cuts, and deliver the frames that have waited."""
        self.network.heal()
        self.retransmit()

    def retransmit(self) -> None:
        """Send again the frames that a network cut has held back. Call this after `Network.unblock`."""
        streams = {id(stream): stream for node in self.by_id.values() for stream in node.streams.values()}
        for stream in streams.values():
            stuck = stream.stuck
            stream.stuck = []
            for receiver, frame in stuck:
                self._send(stream, stream.peer(receiver), receiver, frame, extra_s=self.rng.random())

    # -- looking -------------------------------------------------------------------------------------------------------

    def alive(self) -> list[NodeId]:
        """Return the nodes that are running."""
        return [node for node in self.nodes if self.by_id[node].alive]

    def database(self, node: NodeId) -> LinkStateDatabase:
        """Return the link-state database of a node."""
        return self.by_id[node].machine.database

    def knows_dead(self, node: NodeId, dead: NodeId) -> bool:
        """Return True if, in the database of `node`, no other node lists the node `dead` as a peer."""
        return self.database(node).isolated(dead)

    def roots(self) -> set[int]:
        """Return the distinct root hashes of the running nodes' databases.

        There is only one if all databases are equal.
        """
        return {self.by_id[node].machine.database.root() for node in self.nodes if self.by_id[node].alive}

    def trace(self) -> str:
        """Return a digest of all frames delivered so far. Equal runs have equal digests."""
        return self._trace.hexdigest()

    # -- running -------------------------------------------------------------------------------------------------------

    def run(self, duration_s: float) -> None:
        """Run the gossip simulation for `duration_s` virtual seconds."""
        self.run_until(lambda: False, duration_s)

    def run_until(self, done: Callable[[], bool], limit_s: float, *, every_s: float = 0.0) -> bool:
        """Let time pass until a condition holds, and return whether it does.

        The condition is checked after events, at most once in `every_s`.
        """
        return self._run_to(self.now + limit_s, done, every_s)

    def _run_to(self, end: float, done: Callable[[], bool], every_s: float) -> bool:
        """Run the events up to the time `end`, and return early if `done` holds. It is checked once in `every_s`."""
        look_at = self.now
        while self._heap and self._heap[0][0] <= end:
            at, _, what, arguments = heapq.heappop(self._heap)
            self.now = max(self.now, at)
            what(*arguments)
            self.handled += 1
            if self.now >= look_at:
                look_at = self.now + every_s
                if done():
                    return True
        self.now = end
        return done()

    def next_event(self) -> float:
        """Return the time of the next event, or infinity if there is none."""
        return self._heap[0][0] if self._heap else float("inf")

    def advance(self, now: float) -> None:
        """Run all events that are due at `now`."""
        self._run_to(max(now, self.now), lambda: False, float("inf"))

    def at(self, delay_s: float, what: Callable[..., None], *arguments: object) -> None:
        """Call a function after a delay."""
        heapq.heappush(self._heap, (self.now + delay_s, next(self._serial), what, arguments))

    def _push(self, at: float, what: Callable[..., None], *arguments: object) -> None:
        heapq.heappush(self._heap, (at, next(self._serial), what, arguments))

    def wall(self, node: SimulatedNode) -> int:
        """Return the Unix time on the clock of a node."""
        return WALL + node.wall_offset_s + int(self.now - BEGIN_S)

    def _arm(self, node: SimulatedNode) -> None:
        """Schedule the next timer of a node's state machine, unless an earlier one is pending."""
        due = node.machine.next_timer(self.now)
        if due < node.timer_at or node.timer_at < self.now:
            node.timer_at = due
            self._push(due, self._on_timer, node, node.incarnation, due)

    def _on_timer(self, node: SimulatedNode, incarnation: int, due: float) -> None:
        """Run a node's timer, unless the node has restarted or set another one. A frozen node runs it later."""
        if not node.alive or node.incarnation != incarnation or node.timer_at != due:
            return
        if self.now < node.frozen_until:
            self._push(node.frozen_until + 1e-6, self._on_timer, node, incarnation, due)
            return
        node.timer_at = float("inf")
        self._act(node, node.machine.on_timer(self.now, self.wall(node)))
        self._arm(node)

    # -- the shell of each node ----------------------------------------------------------------------------------------

    def _act(self, node: SimulatedNode, effects: Effects) -> None:
        """Carry out what a node's state machine has asked for: send frames, close sessions and dial peers."""
        for peer, frame in effects.frames:
            stream = node.streams.get(peer)
            if stream is not None:
                size = frame_bytes(frame)
                node.bytes_sent += size
                node.frames_sent += 1
                self._send(stream, node.node_id, peer, frame)
        for peer, reason in effects.drops:
            self.losses.append((self.now, node.node_id, peer, reason))
            self._close(node, peer)
        for peer, _ in effects.dials:
            self._dial(node, peer)
        for change in effects.peers:
            if not change.up:
                self.losses.append((self.now, node.node_id, change.node_id, change.reason))
        if node.on_effects is not None:
            node.on_effects(effects)
        if self.keeps_events:
            self.events += [(self.now, node.node_id, event) for event in effects.events]

    def _close(self, node: SimulatedNode, peer: NodeId) -> None:
        stream = node.streams.pop(peer, None)
        if stream is not None:
            stream.open.discard(node.node_id)
            self._send(stream, node.node_id, peer, None)

    def _send(self, stream: Stream, here: NodeId, there: NodeId, frame: Frame | None, *, extra_s: float = 0.0) -> None:
        """Put a frame on its way from `here` to `there`. None closes the stream. A cut holds the frame back."""
        network = self.network
        if network.blocked(here, there) or stream.stuck:
            stream.stuck.append((there, frame))
            return
        if network.wide_links and not stream.firewall.let_pass(self.now, network.find_forget_idle_s(here, there)):
            return
        if self.by_id[there].reads_every_s or stream.unread.get(there):
            self._queue_unread(stream, here, there, frame)
            return
        at = self.now + self.network.flight_s(here, there) + extra_s
        at = max(at, stream.arrives.get(there, 0.0))
        stream.arrives[there] = at
        self._push(at, self._deliver, stream, here, there, frame)

    def _queue_unread(self, stream: Stream, here: NodeId, there: NodeId, frame: Frame | None) -> None:
        """Queue a frame for a peer that reads slowly.

        When many frames wait, the sender is told that the session is blocked. At `OUTBOX_MAX` the session ends.
        """
        unread = stream.unread.setdefault(there, deque())
        unread.append(frame)
        every_s = self.by_id[there].reads_every_s
        if len(unread) == 1 and every_s < float("inf"):
            self._push(self.now + every_s, self._read, stream, here, there)
        elif len(unread) == OUTBOX_BLOCKED:
            self._push(self.now, self._block, stream, here, there, True)
        elif len(unread) == OUTBOX_MAX:
            unread.clear()
            for end in (here, there):
                self._push(self.now, self._deliver, stream, stream.peer(end), end, None)

    def _read(self, stream: Stream, here: NodeId, there: NodeId) -> None:
        """Let the slow node `there` read one waiting frame from `here`, and schedule the next read."""
        unread = stream.unread[there]
        if not unread:
            return
        self._deliver(stream, here, there, unread.popleft())
        if unread:
            self._push(self.now + self.by_id[there].reads_every_s, self._read, stream, here, there)
        if len(unread) == OUTBOX_OPEN:
            self._block(stream, here, there, False)

    def _block(self, stream: Stream, here: NodeId, there: NodeId, blocked: bool) -> None:
        """Tell the node `here` that its session with `there` is blocked, or is no longer blocked."""
        node = self.by_id[here]
        if node.alive and node.streams.get(there) is stream:
            self._act(node, node.machine.on_blocked(there, self.now, self.wall(node), blocked=blocked))
            self._arm(node)

    def _deliver(self, stream: Stream, here: NodeId, there: NodeId, frame: Frame | None) -> None:
        """Hand a frame from `here` to the state machine of `there`. None means that the stream was closed."""
        node = self.by_id[there]
        if not node.alive or there not in stream.open:
            if node.alive and frame is not None:  # a machine that has booted again resets its old connections
                self._send(stream, there, here, None)
            return
        if self.now < node.frozen_until:
            self._push(node.frozen_until, self._deliver, stream, here, there, frame)
            return
        self._trace.update(f"{self.now:.6f} {here} {there} {type(frame).__name__}\n".encode())
        if frame is None:
            if node.streams.get(here) is stream:
                del node.streams[here]
                stream.open.discard(there)
                self._act(node, node.machine.on_session_lost(here, self.now, self.wall(node)))
        else:
            self._act(node, node.machine.on_frame(here, frame, self.now, self.wall(node)))
            if self.on_stored is not None and isinstance(frame, Push | Chunk):
                for item in frame.items:
                    self.on_stored(there, item.record)
        self._arm(node)

    # -- dialling ------------------------------------------------------------------------------------------------------

    def _dial(self, node: SimulatedNode, peer: NodeId) -> None:
        """Begin to connect a node to a peer, and schedule the outcome: a timeout, a refusal, or the handshakes' end."""
        trip_s = self.network.delay_s(node.node_id, peer) + self.network.delay_s(peer, node.node_id)
        is_wide = (node.node_id, peer) in self.network.wide_links
        queueing = node.machine.line(peer).queueing
        is_too_slow = is_wide and 2.5 * trip_s > queueing.stretch(self.settings.dial_timeout_s, self.now)
        node.bytes_sent += 60
        other = self.by_id.get(peer)
        mute = other is None or other.vanished or self.network.blocked(node.node_id, peer)
        if mute or is_too_slow or self.network.blocked(peer, node.node_id):
            self._push(self.now + self.settings.dial_timeout_s, self._dial_failed, node, node.incarnation, peer, False)
        elif other is not None and not other.alive:
            self._push(self.now + trip_s, self._dial_failed, node, node.incarnation, peer, True)
        else:
            node.bytes_sent += 3500  # two TLS handshakes: the look and the session
            self._push(self.now + 2.5 * trip_s, self._accept, node, node.incarnation, peer, self.now)

    def _dial_seed(self, node: NodeId, seed: NodeId, incarnation: int) -> None:
        """Dial a seed every second, until the node has a session, dies or restarts."""
        member = self.by_id[node]
        if not member.alive or member.incarnation != incarnation or member.streams:
            return
        self._dial(member, seed)
        self.at(1.0, self._dial_seed, node, seed, incarnation)

    def _dial_failed(self, node: SimulatedNode, incarnation: int, peer: NodeId, refused: bool) -> None:
        if not node.alive or node.incarnation != incarnation:
            return
        if self.now < node.frozen_until:
            self._push(node.frozen_until, self._dial_failed, node, incarnation, peer, refused)
            return
        self._act(node, node.machine.on_dial_failed(peer, self.now, self.wall(node), refused=refused))
        self._arm(node)

    def _accept(self, node: SimulatedNode, incarnation: int, peer: NodeId, began: float) -> None:
        """End the handshakes that began at `began`: fail the dial, wait for a frozen end, or open the session."""
        if not node.alive or node.incarnation != incarnation:
            return
        other = self.by_id[peer]
        here = node.node_id
        cut = self.network.blocked(here, peer) or self.network.blocked(peer, here)
        waits_until = max(other.frozen_until, node.frozen_until)
        is_too_late = self.now < waits_until and waits_until - began > self.settings.dial_timeout_s
        if not other.alive or cut or is_too_late:
            refused = not (other.alive or other.vanished or cut)
            self._dial_failed(node, incarnation, peer, refused)
            return
        if self.now < waits_until:
            self._push(waits_until, self._accept, node, incarnation, peer, began)
            return
        self._open_session(node, other)

    def _open_session(self, node: SimulatedNode, other: SimulatedNode) -> None:
        """Open the session that `node` has dialled, unless a preferred one exists or one end excludes the other."""
        here = node.node_id
        peer = other.node_id
        current = other.streams.get(here)
        preferred = min(here, peer)
        if current is not None and current.dialled_by != here and current.dialled_by == preferred:
            if node.streams.get(peer) is not current:  # the peer has not noticed yet that this session is gone
                self._dial_failed(node, node.incarnation, peer, False)
            return
        if other.machine.is_excluded(here, self.now) or node.machine.is_excluded(peer, self.now):
            self._dial_failed(node, node.incarnation, peer, False)
            return
        stream = Stream(here, peer, here, {here, peer}, firewall=FirewallEntry(self.now))
        for end in (other, node):
            old = end.streams.get(stream.peer(end.node_id))
            if old is not None:
                old.open.discard(end.node_id)
            end.streams[stream.peer(end.node_id)] = stream
        # The accepting end has the session first.
        self._act(other, other.machine.on_session(here, self.now, self.wall(other)))
        self._arm(other)
        self._act(node, node.machine.on_session(peer, self.now, self.wall(node)))
        self._arm(node)


def frame_bytes(frame: Frame) -> int:
    """Return the approximate size of a frame on the wire, including its overhead."""
    match frame:
        case Hello():
            return SEGMENT_BYTES + 32
        case Push(items=items) | Chunk(items=items):
            return SEGMENT_BYTES + sum(_item_bytes(item) for item in items)
        case Announce(ids=ids) | Graft(ids=ids):
            return SEGMENT_BYTES + 12 * len(ids)
        case Digest(held=held):
            return SEGMENT_BYTES + LINE_BYTES * len(held)
        case Request(keys=keys):
            return SEGMENT_BYTES + 40 * len(keys)
        case _:
            return SEGMENT_BYTES + 100


def _item_bytes(item: Aged) -> int:
    return len(item.record.body) + len(item.record.signature) + ADVERTISEMENT_BYTES


def _info(index: int, zone: str) -> NodeInfo:
    high, low = divmod(index, 250)
    return NodeInfo(f"n{index}", f"10.0.{high}.{low + 1}:7420", f"10.0.{high}.{low + 1}:2525", zone=zone)


def _links(index: int) -> tuple[LinkState, ...]:
    """Return the links of the node with this number, which lead to two of three made-up smart hosts."""
    hosts = (index % 3, (index + 1) % 3)
    return tuple(
        LinkState(f"host:smarthost-{host}", LinkStatus.UP, 1000, 1000, 20_000 << host, 5_000, 100) for host in hosts
    )


def _record(node: NodeId, kind: Kind, payload: Payload, sequence: int) -> Record:
    body = encode_body(
        Key(node, kind),
        Version(WALL, sequence),
        "simulated",
        payload,
        certificate=certificate_of(node) if kind is Kind.NODE else b"",
        issued_at=WALL,
        lifetime_s=BASE_LIFETIME_S,
    )
    return decode_record(body, sign_as(node, body))
