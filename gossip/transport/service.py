"""Runs the gossip protocol on the asyncio event loop, and provides the interface that the rest of the node uses.

The streams with peers are in `gossip.transport.peer_streams`.
"""

import asyncio
import contextlib
import dataclasses
import random
import time
from collections.abc import Callable, Iterable
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path
from typing import Any

import grpc
import structlog

from gossip.linkstate import NodeId, NodeInfo, Snapshot, WaitingMail, is_named
from gossip.machines import machine_name
from gossip.pki.expiry import CertificateEnd, CertificateKind, find_ending, find_ends
from gossip.pki.identity import Identity, IdentityError, Member
from gossip.protocol.effects import Effects
from gossip.protocol.machine import Machine
from gossip.protocol.member_view import MemberView
from gossip.search_list import qualify_address
from gossip.settings import GossipSettings
from gossip.status import EventKind, GossipEvent, GossipStats
from gossip.transport.client import EntranceAddress, fetch_certificate, look_up, open_channel
from gossip.transport.duplicate_identity import INSTANCE_BITS
from gossip.transport.grpc_log import Repeats
from gossip.transport.listener import Listener
from gossip.transport.local_member import Gossip
from gossip.transport.memos import KeptMemos, write_memo
from gossip.transport.peer_streams import PeerStreams
from gossip.transport.recall import Recalled, recall
from gossip.transport.seeds import Seeds
from gossip.transport.state_file import SavedState, encode_state, load_state, save_state
from gossip.transport.tunnels.entrances import Entrances
from gossip.transport.tunnels.service import TunnelService
from gossip.transport.tunnels.streams import Dialler
from gossip.wire.codec import decode_record
from gossip.wire.payloads import WireError
from smtpmesh.gossip.v1 import gossip_pb2_grpc as pb_grpc

SHARE_MAX = 0.1
"""The largest share of the time that may be spent in the callback which reports changes of the gossip database.

Reports are delayed and combined to stay within it.
"""


class ChangeReports:
    """Calls `report` when the gossip database changes.

    Calls are delayed and combined if they would take more than `SHARE_MAX` of the time.
    """

    def __init__(self, report: Callable[[], None]) -> None:
        self._report = report
        self._timer: asyncio.TimerHandle | None = None
        self._reported_at = 0.0
        self._cost_s = 0.0
        self._stopped = False

    def stop(self) -> None:
        """Cancel a pending report, and make no further ones."""
        self._stopped = True
        if self._timer is not None:
            self._timer.cancel()

    def changed(self) -> None:
        """Report a change of the database now, or schedule a report."""
        if self._timer is not None or self._stopped:
            return
        rest_s = self._reported_at + self._cost_s / SHARE_MAX - time.monotonic()
        if rest_s <= 0:
            self._report_now()
        else:
            self._timer = asyncio.get_running_loop().call_later(rest_s, self._report_now)

    def _report_now(self) -> None:
        self._timer = None
        began = time.monotonic()
        self._report()
        self._reported_at = time.monotonic()
        self._cost_s = self._reported_at - began


log = structlog.get_logger()

SAVE_S = 10.0
"""The time between two saves of the state file."""
SAVE_AGAIN_S = 0.1
"""The time by which a save is put off while the previous one has not ended."""
SAVE_AFTER_S = {EventKind.NODE_FORGOTTEN: 0.0, EventKind.NODE_REVOKED: 0.0, EventKind.NODE_JOINED: 0.5}
"""The events after which the state is saved sooner. Members join in bursts, which one save should cover."""
UNREADABLE_SHOWN_S = 3600.0
"""How long a state file is reported that could not be read, although a good one has replaced it."""
WARN_AGAIN = timedelta(days=1)
FIRST_LOOKUP_S = 1.0
"""How long a starting node waits for the addresses of its seeds. It then asks for its memos at their names."""
ASKED_MAX = 100
"""Most members that a node asks for its memos (`gossip.transport.memos`)."""
STATE_EVENTS = frozenset(
    {
        EventKind.SESSION_UP,
        EventKind.SESSION_DOWN,
        EventKind.SUSPECT,
        EventKind.CLEARED,
        EventKind.NODE_JOINED,
        EventKind.NODE_REACHABLE,
        EventKind.NODE_UNREACHABLE,
        EventKind.NODE_LEFT,
        EventKind.NODE_EXPIRED,
        EventKind.NODE_REVOKED,
    }
)
"""The gossip events that can change the state of a member."""


class GossipService(Gossip):
    """Runs gossip for one node: advertises the node's state, and reports that of the other members.

    Callbacks run on the event loop. `Gossip` describes the methods.
    """

    def __init__(
        self,
        identity: Identity,
        settings: GossipSettings,
        *,
        state_path: Path,
        on_change: Callable[[Snapshot], None],
        on_session: Callable[[NodeId, bool, str], None],
        on_event: Callable[[GossipEvent], None] = lambda _: None,
        find_waiting: Callable[[], Iterable[WaitingMail]] = tuple,
        add_calls: Callable[[grpc.aio.Server], None] = lambda _: None,
    ) -> None:
        """Load the saved state and create the machine.

        `add_calls` adds other gRPC services for members to the listener. They learn their callers from `identify`.
        """
        super().__init__(time.monotonic, lambda: int(time.time()), find_waiting)
        self._add_calls = add_calls
        self._identity = identity
        self._settings = settings
        self._state_path = state_path
        self._on_change = on_change
        self._on_session = on_session
        self._on_event = on_event
        self._reports = ChangeReports(lambda: self._on_change(self.snapshot()))
        self._listener = Listener(identity, self._add_services)
        self._save_at = 0.0
        self._saving: asyncio.Future[None] | None = None
        self._dial_absent_at = 0.0
        self._warned_at = datetime.min.replace(tzinfo=UTC)
        self._repeats = Repeats()
        self._seeds = Seeds(settings, random.Random())
        state = load_state(state_path)
        self._read_fault = state.fault
        self._read_at = time.monotonic()
        self._write_fault = ""
        self._unmet_seeds = {seed for seed in settings.join if not state.epoch or seed in state.unmet_seeds}
        epoch = max(state.epoch + 1, int(time.time()))
        self._machine = Machine(
            node_id=identity.node_id,
            cluster=identity.cluster,
            certificate=identity.certificate_der,
            sign=identity.sign,
            member_of=self._member_of,
            check_revocation=self._check_revocation,
            settings=settings,
            epoch=epoch,
            rng=random.Random(),
            now=time.monotonic(),
        )
        self._memos = KeptMemos(state.memos)
        self._view = MemberView(identity.node_id, self._machine, time.monotonic())
        self._streams = PeerStreams(
            identity,
            settings,
            self._machine,
            self._view,
            self._seeds,
            self._memos,
            instance=(epoch << INSTANCE_BITS) | random.getrandbits(INSTANCE_BITS),
            act=self._act,
            on_event=lambda event: self._on_event(event),
        )
        dialler = Dialler(identity, self._machine, settings.authority_port)
        self._entrances = Entrances(self._machine, dialler)
        self._tunnels = TunnelService(self, dialler)
        self._restore(state)

    # -- life ----------------------------------------------------------------------------------------------------------

    async def start(self) -> str:
        await self._listener.start(self._settings.listen, fixed_window=self._settings.forward_calls)
        self._save(self._encode_state())
        return self._listener.address

    def _add_services(self, server: grpc.aio.Server) -> None:
        pb_grpc.add_GossipServicer_to_server(self._streams, server)
        pb_grpc.add_TunnelsServicer_to_server(self._tunnels, server)
        self._add_calls(server)

    async def stop(self) -> None:
        self._streams.stopping = True
        self._reports.stop()
        self._apply(partial(self._machine.leave, tuple(self._find_waiting())))
        await self._streams.leave()
        await self._entrances.close()
        await self._listener.stop()
        if self._saving is not None:
            await self._saving
        self._save(self._encode_state())

    @property
    def state_fault(self) -> str:
        is_recent = time.monotonic() - self._read_at < UNREADABLE_SHOWN_S
        return self._write_fault or (self._read_fault if is_recent else "")

    def certificate_ends(self) -> tuple[CertificateEnd, ...]:
        database = self._machine.database
        members = (database.member(node) for node in database.nodes() if not self._machine.is_away(node))
        return find_ends(self._identity, [member for member in members if isinstance(member, Member)])

    def publish_info(self, info: NodeInfo) -> None:
        self._tunnels.is_enabled = info.forwards_calls
        super().publish_info(info)

    def renewed(self) -> None:
        self._apply(partial(self._machine.rotate, self._identity.certificate_der, self._identity.sign))

    # -- the other members ---------------------------------------------------------------------------------------------

    def leave_memo(self, body: bytes) -> None:
        self._streams.show_memo(write_memo(self._identity, body))

    async def recall(self) -> list[Recalled]:
        async def resolve(seed: str) -> None:
            self._seeds.set_addresses(seed, await look_up(seed))

        with contextlib.suppress(TimeoutError):  # the timer, which looks them up later, does not run yet
            async with asyncio.timeout(FIRST_LOOKUP_S):
                await asyncio.gather(*map(resolve, self._seeds.list_names()))
        infos = filter(None, map(self._machine.database.info, self._view.known_peers()))
        names = self._settings.no_direct_link
        closed = {info.gossip_address for info in infos if is_named(machine_name(info), names)}
        return await recall(self._identity, (address for address in self.list_addresses() if address not in closed))

    def find_memos(self, node: NodeId) -> list[bytes]:
        return [memo.body for memo in self._memos.by_node.get(node, ())]

    def list_addresses(self) -> list[str]:
        infos = map(self._machine.database.info, self._view.known_peers())
        addresses = {info.gossip_address for info in infos if info is not None}
        for seed, found in self._seeds.addresses.items():
            addresses.update(found if len(found) > 1 else [seed])
        return sorted(addresses - {"", self._settings.advertise})[:ASKED_MAX]

    @property
    def joining(self) -> bool:
        return not self._machine.synced and bool(self._seeds.addresses or self._view.known_peers())

    def list_unmet_seeds(self) -> list[str]:
        self._unmet_seeds -= {self._listener.address, *self._seeds.met}  # a member may advertise another address
        return super().list_unmet_seeds()

    async def find_member(self, address: str) -> NodeId:
        return self._member_of(await fetch_certificate(self._identity, address)).node_id

    async def find_address(self, node: NodeId, address: str) -> str:
        found = await self._entrances.find_address(node, address)
        return found if isinstance(found, EntranceAddress) else await qualify_address(found)

    def is_distant(self, node: NodeId) -> bool:
        return self._entrances.is_distant(node)

    def calls_pass_reserve(self, node: NodeId) -> bool:
        return super().calls_pass_reserve(node) and not self._entrances.has_regular_path(node)

    def estimate_delay_s(self, node: NodeId) -> float:
        return self._entrances.estimate_delay_s(node)

    def explain_no_tunnel(self, node: NodeId) -> str:
        return self._entrances.explain(node)

    async def list_authority_tunnels(self) -> dict[str, str]:
        return await self._entrances.list_authorities()

    def open_channel(self, node: NodeId, address: str) -> grpc.aio.Channel:
        return open_channel(self._identity, node, address)

    async def identify(self, context: grpc.aio.ServicerContext[Any, Any]) -> NodeId:
        try:
            return self._streams.member_of(context).node_id
        except IdentityError:
            await context.abort(grpc.StatusCode.UNAUTHENTICATED, "not a member of this cluster")
            raise

    def stats(self) -> GossipStats:
        return dataclasses.replace(
            super().stats(),
            frames_sent=dict(self._streams.frames_sent),
            frames_received=dict(self._streams.frames_received),
            bytes_sent=self._streams.bytes_sent,
            bytes_received=self._streams.bytes_received,
        )

    # -- the loop ------------------------------------------------------------------------------------------------------

    async def run_timer(self) -> None:
        while True:
            await self._run_once()

    async def _run_once(self) -> None:
        """Do the periodic work that is due, and then wait until more is due or a stream changes."""
        if self._tunnels.is_enabled:
            await self._listener.fix_window()
            self._apply(self._machine.advertise_round_trips)
        now = time.monotonic()
        self._act(self._machine.on_timer(now, int(time.time())))
        self._act(self._machine.report_duplicated(self._streams.duplicates.duplicated(now), now, int(time.time())))
        self._streams.dial_seeds(self._listener.address, now)
        self._streams.end_expired()
        self._streams.send_memo()
        if now >= self._dial_absent_at:
            self._dial_absent_at = now + self._settings.silent_node_s
            self._dial_absent()
        if now >= self._save_at:
            self._begin_saving(now)
        due = min(self._machine.next_timer(now), self._seeds.next_due, self._save_at)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(max(0.01, due - time.monotonic())):
                await self._streams.changed.wait()
        self._streams.changed.clear()

    def _begin_saving(self, now: float) -> None:
        """Save the state in a thread. The timer does not wait for it, so that gossip goes on while the disk hangs."""
        if self._saving is not None and not self._saving.done():
            self._save_at = now + SAVE_AGAIN_S
            return
        self._save_at = now + SAVE_S
        self._warn_of_ends()
        content = self._encode_state()
        self._saving = asyncio.get_running_loop().run_in_executor(None, self._save, content)

    def _save(self, content: bytes) -> None:
        self._write_fault = save_state(self._state_path, content)

    def _encode_state(self) -> bytes:
        return encode_state(self._machine, self._memos, self.list_unmet_seeds())

    def _dial_absent(self) -> None:
        """Dial a random member whose records have expired, so that the sides of a long partition meet again."""
        absent = [(node, known) for node, known in self._machine.roster.list_absent().items() if known.gossip_address]
        if absent:
            node, known = random.choice(absent)
            self._streams.dial(node, known.gossip_address)

    def _apply(self, change: Callable[[float, int], Effects]) -> None:
        self._act(change(time.monotonic(), int(time.time())))

    def _act(self, effects: Effects) -> None:
        """Carry out the effects that the state machine has returned."""
        now = time.monotonic()
        self._log_problems(effects, now)
        for peer, frame in effects.frames:
            self._streams.send(peer, frame)
        for peer, reason in effects.drops:
            self._streams.drop(peer, reason)
        for node, address in effects.dials:
            self._streams.dial(node, address)
        for change in effects.peers:
            self._on_session(change.node_id, change.up, change.reason)
        for event in effects.events:
            if event.kind in STATE_EVENTS:
                self._view.record_change(event.node_id, now)
            if event.kind in SAVE_AFTER_S:
                self._save_at = min(self._save_at, now + SAVE_AFTER_S[event.kind])
                self._streams.changed.set()
            self._on_event(event)
        if effects.changed or effects.peers:
            self._reports.changed()
        if effects.changed or effects.dials or effects.drops:
            self._streams.changed.set()

    def _log_problems(self, effects: Effects, now: float) -> None:
        """Log the records that were refused or could not be advertised, unless they were logged a moment ago."""
        for refusal in effects.refusals:
            if self._repeats.is_new(refusal, now):
                # Event gossip.advertisement_refused: A node's link state was refused as invalid.
                log.warning(
                    "gossip.advertisement_refused", peer=refusal.peer, origin=refusal.origin, reason=refusal.reason
                )
        for complaint in effects.complaints:
            if self._repeats.is_new(complaint, now):
                # Event gossip.not_advertised: Part of this node's own state could not be advertised.
                log.warning("gossip.not_advertised", reason=complaint)

    def _warn_of_ends(self) -> None:
        """Log a warning once a day if the certificate of one of the cluster's authorities expires soon."""
        at = datetime.now(UTC)
        if at < self._warned_at + WARN_AGAIN:
            return
        self._warned_at = at
        for end in find_ending(find_ends(self._identity), at):
            if end.kind is CertificateKind.AUTHORITY:
                # Event gossip.authority_ends: The certificate of the cluster's CA expires soon.
                log.warning("gossip.authority_ends", reason=end.describe(at), days=end.days_left(at))

    def _check_revocation(self, body: bytes, signature: bytes) -> NodeId:
        """Verify a revocation, refuse the revoked certificate from now on, and return its node id."""
        revocation = self._identity.check_revocation(body, signature)
        self._identity.apply_revocation(revocation)
        if revocation.node_id == self._identity.node_id:
            # Event gossip.revoked: This node's certificate was revoked.
            log.error("gossip.revoked", reason=revocation.reason or "this node's certificate was revoked")
        else:
            # Event gossip.node_revoked: Another node's certificate was revoked.
            log.warning("gossip.node_revoked", node_id=revocation.node_id, reason=revocation.reason)
        return revocation.node_id

    def _member_of(self, certificate_der: bytes) -> Member:
        return self._identity.member(certificate_der, at=datetime.now(UTC))

    def _restore(self, state: SavedState) -> None:
        """Load the members that were known before a restart, so that they are dialled and can get mail at once."""
        self._machine.revoke(state.revocations, time.monotonic(), int(time.time()))
        self._machine.remove(state.removals, time.monotonic(), int(time.time()))
        self._machine.roster.by_node.update(
            (node, known) for node, known in state.members if node != self._identity.node_id
        )
        for body, signature, expires_at in state.records:
            with contextlib.suppress(WireError):
                record = decode_record(body, signature)
                if record.key.origin == self._identity.node_id:
                    continue
                age_s = record.lifetime_s - (expires_at - time.time())
                self._machine.restore(record, time.monotonic(), age_s)
                if age_s >= record.lifetime_s and isinstance(record.payload, NodeInfo):
                    self._seeds.add(record.payload.gossip_address)  # too old to be used; worth dialling
