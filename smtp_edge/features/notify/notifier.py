"""Follows the findings of the cluster, and sends each target its news when it is this node's turn.

The incidents are saved after a notice is sent. A crash or a lost disk can therefore repeat a notice.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import math
from collections.abc import Awaitable, Callable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

import msgspec
import structlog

from gossip.durable_file import replace_file
from gossip.transport.local_member import Gossip
from router.decision import Hop, HopKind, HopState
from router.engine import RoutingEngine
from router.health.evidence import Standing
from router.health.faults import Scope
from router.links.measured_link import MeasuredLink
from smtp_edge.base.monitoring.findings import Cause, Finding
from smtp_edge.base.runtime.background import BackgroundTasks
from smtp_edge.base.runtime.watched_files import Watched
from smtp_edge.config.sections.notify import NotifySettings
from smtp_edge.control.judge import AWAY
from smtp_edge.core.dispatch.context import Context
from smtp_edge.features.notify.board import Board, decode_board, encode_board
from smtp_edge.features.notify.incidents import ABSENCES, KEPT_S, Incidents, News, Sighting
from smtp_edge.features.notify.outlook import describe_outlook
from smtp_edge.features.notify.schedule import GATHER_S, Schedule
from smtp_edge.features.notify.urls import load_urls
from smtp_edge.features.notify.wording import Notice, build_sighting, write_notice, write_test

log = structlog.get_logger()

FILE = "incidents.json"
CHECK_S = 2.0
ANNOUNCE_S = 2.0
"""The time that gossip gets to say that a node is about to send. With less, two nodes may send."""
BEAT_S = 20.0
"""How often a board is advertised again while there are recent incidents."""
LISTEN_S = 2 * BEAT_S
"""A node that starts sends nothing for this long, so that it learns what the others have told."""
SAVE_S = 600.0
CALLS_MAX = 2
"""Most processes of Apprise at a time. With more, targets that hang delay the others less, and memory grows."""
NARROW_CAUSES = {Scope.SENDER: Cause.SENDER_REFUSED, Scope.DOMAIN: Cause.DOMAIN_REFUSED}

Urls = Watched[dict[str, int]]
CallUrl = Callable[[str, Notice], Awaitable[str]]


@dataclass(slots=True)
class Target:
    """A mailbox or a URL, with the state of this node's attempts there."""

    address: str = field(repr=False)
    since_s: float
    name: str = ""
    """What the log and `health` call it."""
    schedule: Schedule = field(default_factory=Schedule)
    told_at_s: int = 0
    is_sending: bool = False
    tasks: BackgroundTasks = field(default_factory=BackgroundTasks)

    @property
    def id(self) -> str:
        """What the nodes call it. The hash is too short to confirm a guess of the secret."""
        return hashlib.sha256(self.address.encode()).hexdigest()[:6]


def watch_urls(settings: NotifySettings) -> Urls:
    """Read the URLs of a configuration. Blocks. Raises UrlsFileError."""
    return Watched(partial(load_urls, settings.urls_file), settings.urls_file)


class Notifier:
    """Sends the notices of one node. `send_mail` and `call_url` return why they have failed, or an empty string."""

    def __init__(
        self,
        context: Context,
        engine: RoutingEngine,
        gossip: Gossip,
        data_dir: Path,
        *,
        list_findings: Callable[[], Sequence[Finding]],
        send_mail: Callable[[str, Notice], Awaitable[str]],
        call_url: CallUrl,
    ) -> None:
        self._context = context
        self._engine = engine
        self._gossip = gossip
        self._path = data_dir / FILE
        self._list_findings = list_findings
        self._send_mail = send_mail
        self._call_url = call_url
        self._calls = asyncio.Semaphore(CALLS_MAX)
        self._tasks = BackgroundTasks()
        self._mailbox = ""
        self._targets: dict[str, Target] = {}
        self._incidents = Incidents()
        self._boards: dict[str, Board] = {}
        """The boards of the other running nodes, by node id."""
        self.watched_files: Sequence[Urls] = ()

    def configure(self, settings: NotifySettings, urls: Urls) -> None:
        """Use these targets from now on. Without any, nothing runs."""
        self._mailbox = settings.to
        self.watched_files = [urls] if urls.paths else []
        urls.on_change = partial(self.configure, settings, urls)
        names = {url: f"line {number} of notify.urls_file" for url, number in urls.value.items()}
        if settings.to:
            names[settings.to] = "the mailbox notify.to"
        if names and not self._targets:
            self._tasks.start("incidents", self._follow)
        elif not names:
            self._tasks.cancel()
            self._gossip.incidents = ""
        for address in self._targets.keys() - names.keys():
            removed = self._targets.pop(address)
            removed.tasks.cancel()
            self._show_result(removed, "")
        for address, name in names.items():
            if address not in self._targets:
                target = Target(address, self._read_clock())
                target.tasks.start("notices", partial(self._serve, target))
                self._targets[address] = target
            self._targets[address].name = name

    async def stop(self) -> None:
        """Stop, and abandon the notices that are under way."""
        for target in list(self._targets.values()):
            await target.tasks.stop()
        await self._tasks.stop()
        if self._incidents.by_key:
            await self._save()

    async def send_test(self, node_name: str) -> dict[str, str]:
        """Send a test to all targets. Return why each has failed, or an empty string, by its name."""
        notice = write_test(node_name, self._describe_outlook())
        targets = list(self._targets.values())
        reasons = await asyncio.gather(*(self._send(target, notice) for target in targets))
        return {target.name: reason for target, reason in zip(targets, reasons, strict=True)}

    # -- incidents -----------------------------------------------------------------------------------------------------

    async def _follow(self) -> None:
        """Keep the incidents up to date, until cancelled. They are saved when a mark changes, and now and then."""
        self._incidents = await asyncio.to_thread(_load, self._path)
        saved = None
        while True:
            board = self._observe()
            state = (board.told, self._context.now() // SAVE_S)
            if board.told and state != saved:
                saved = state
                await self._save()
            await asyncio.sleep(CHECK_S)

    def _observe(self) -> Board:
        """Give the incidents what this node and the others see and have told, and advertise this node's board."""
        away = {member.node_id: member for member in self._gossip.members() if member.state in AWAY}
        away_names = {member.name for member in away.values()}
        others = (record for record in self._gossip.snapshot().nodes if record.node_id != self._context.node_id)
        texts = {record.node_id: record.load.incidents for record in others if record.node_id not in away}
        self._boards = {node_id: decode_board(text) for node_id, text in texts.items() if text}
        own = self._build_own_board()
        boards = [*self._boards.values(), own]
        untested = {pair for board in boards for pair in board.untested}

        def is_untested(last: Sighting) -> bool:
            has_lost_witness = last.subject == last.node and last.node in away_names and last.cause not in ABSENCES
            return has_lost_witness or (last.cause, last.subject) in untested

        self._incidents.observe((item for board in boards for item in board.seen), is_untested, self._read_clock())
        for board in boards:
            self._incidents.merge(board.told)
        return self._advertise(own)

    def _build_own_board(self) -> Board:
        """Return a board with only what this node sees."""
        warnings = [item for item in self._list_findings() if item.level and item.cause != Cause.NOTIFY_FAILS]
        used = tuple(link.hop.name for link in self._list_troubled() if link.accepted_at > -math.inf)
        forgotten = {(Cause.EXIT_REFUSING, host) for host in self._follow_refusals(used)}
        untested = tuple(sorted({*self._list_untested(), *forgotten}))
        return Board(seen=tuple(map(build_sighting, warnings)), untested=untested, used=used)

    def _advertise(self, own: Board) -> Board:
        """Add what has been told to this node's board, give it to gossip, and return it."""
        told = {key: dict(incident.told) for key, incident in self._incidents.by_key.items() if incident.told}
        targets = tuple(target.id for target in self._targets.values())
        sending = tuple(target.id for target in self._targets.values() if target.is_sending)
        beat = int(self._context.now() / BEAT_S)
        board = Board(targets, own.seen, own.untested, told, sending, beat=beat, used=own.used)
        self._gossip.incidents = encode_board(board) if self._incidents.by_key else ""
        return board

    def _list_troubled(self) -> Iterator[MeasuredLink]:
        """Yield this node's links to the hosts that have a present or recent incident."""
        for key, incident in self._incidents.by_key.items():
            link = self._engine.link(Hop(HopKind.SMART_HOST, incident.last.subject))
            if link is not None and link.hop.id == key:
                yield link

    def _follow_refusals(self, used_here: Sequence[str]) -> set[str]:
        """Note which hosts refuse mail. Return those that did before a restart, and that no running node has used."""
        faults = (episode.fault for episode in self._engine.faults.evidence.episodes.values())
        outages = (fault for fault in faults if fault.is_outage and not fault.is_probed)
        refusing = {fault.proof.hop.name for fault in outages if fault.state is HopState.REFUSING}
        used = set(used_here).union(*(board.used for board in self._boards.values()))
        unused = {link.hop.name for link in self._list_troubled()} - used
        forgotten = (self._incidents.refusing - refusing) & unused
        self._incidents.refusing = refusing | forgotten
        return forgotten

    def _list_untested(self) -> Iterator[tuple[str, str]]:
        """Yield the cause and host of each refusal that `health` no longer warns of, only because no mail has come."""
        for episode in self._engine.faults.evidence.episodes.values():
            fault = episode.fault
            if episode.standing is not Standing.UNTESTED or not fault.is_first_hand:
                continue
            if fault.is_outage and fault.state is HopState.REFUSING:
                yield Cause.EXIT_REFUSING, fault.proof.hop.name
            elif fault.proof.scope in NARROW_CAUSES and self._context.now() - fault.failed_at < KEPT_S:
                yield NARROW_CAUSES[fault.proof.scope], fault.proof.hop.name

    async def _save(self) -> None:
        with contextlib.suppress(OSError):  # a full disk is among the things that must be told
            await asyncio.to_thread(replace_file, self._path, msgspec.json.encode(self._incidents), mode=0o600)

    # -- targets -------------------------------------------------------------------------------------------------------

    async def _serve(self, target: Target) -> None:
        """Send a target its news whenever that is due, until cancelled."""
        await asyncio.sleep(LISTEN_S)
        while True:
            if self._find_due(target) and not self._list_sending(target):
                target.is_sending = True
                try:
                    await self._announce_and_send(target)
                finally:
                    target.is_sending = False
            await asyncio.sleep(CHECK_S)

    async def _announce_and_send(self, target: Target) -> None:
        """Let the other nodes know, and then send the news, unless one with a lower id has begun at the same time.

        The turns of two nodes can coincide after a restart or a failed attempt.
        """
        if self._boards:
            self._observe()
            await asyncio.sleep(ANNOUNCE_S)
            self._observe()
        news = self._find_due(target)
        if not news or any(node_id < self._context.node_id for node_id in self._list_sending(target)):
            return
        notice = write_notice(news, self._incidents.list_present(), self._describe_outlook())
        if await self._send(target, notice):
            target.schedule.record_failure(news, self._context.now())
        else:
            self._incidents.record_told(target.id, news, self._read_clock())

    def _list_sending(self, target: Target) -> list[str]:
        """Return the ids of the other nodes that are sending to a target."""
        return [node_id for node_id, board in self._boards.items() if target.id in board.sending]

    def _find_due(self, target: Target) -> list[News]:
        """Return the news that this node should send to a target now. Any node's success there ends its failures."""
        incidents = self._incidents
        told_at_s = incidents.find_told_at_s(target.id)
        if told_at_s > target.told_at_s:
            target.told_at_s = told_at_s
            ago_s = max(0.0, self._read_clock() - told_at_s)
            target.schedule = Schedule(told_at=self._context.now() - ago_s)
            self._show_result(target, "")
        news = list(incidents.list_news(target.id, target.since_s))
        senders = [node_id for node_id, board in self._boards.items() if target.id in board.targets]
        turn = sum(node_id < self._context.node_id for node_id in senders)
        expects_more = any(item.changes_within(GATHER_S, self._read_clock()) for item in incidents.by_key.values())
        return news if target.schedule.is_due(news, turn, self._context.now(), expects_more=expects_more) else []

    async def _send(self, target: Target, notice: Notice) -> str:
        """Make one attempt, and return why it has failed, or an empty string."""
        if target.address == self._mailbox:
            reason = await self._send_mail(target.address, notice)
        else:
            async with self._calls:
                reason = await self._call_url(target.address, notice)
        if reason:
            # Event notify.failed: A [notice](notices.md) has not reached one of its targets.
            log.warning("notify.failed", target=target.name, reason=reason)
        else:
            # Event notify.sent: A target has taken a [notice](notices.md).
            log.info("notify.sent", target=target.name, title=notice.title)
        self._show_result(target, reason)
        return reason

    def _show_result(self, target: Target, reason: str) -> None:
        if reason and target.address in self._targets:
            text = f"the last notice did not reach {target.name}: {reason}"
            self._context.problems.show(Cause.NOTIFY_FAILS, "", text, key=target.id)
        else:
            self._context.problems.clear(Cause.NOTIFY_FAILS, target.id)

    def _describe_outlook(self) -> str:
        return describe_outlook(self._engine, self._incidents.list_present(), self._context.now())

    def _read_clock(self) -> float:
        return self._context.clock().timestamp()


def _load(path: Path) -> Incidents:
    """Read the saved incidents. If the file is missing or damaged, all trouble counts as new."""
    try:
        return msgspec.json.decode(path.read_bytes(), type=Incidents)
    except (OSError, ValueError, msgspec.DecodeError):
        return Incidents()
