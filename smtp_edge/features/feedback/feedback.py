"""Connects feedback with a node: its listeners, its attempts, its history, its router and its operator."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

import structlog

from router.addresses import canonical_address, canonical_domain
from router.decision import PEER, Hop, HopKind
from router.patterns import DOMAINS, PatternSet
from router.policy import Submission
from router.reading import About, Reading, Stage
from router.refusals.blocks import Block
from smtp_edge.base.monitoring.findings import Finding
from smtp_edge.base.replies.failures import Failure, join_failure, names_unknown_user, read_failure
from smtp_edge.base.runtime.background import BackgroundTasks
from smtp_edge.base.runtime.content_threads import run_in_content_thread
from smtp_edge.base.smtp.report_mail import READ_BYTES_MAX, may_be_report, parse_report_mail
from smtp_edge.base.storage.spool import MailDataLost
from smtp_edge.config.sections.feedback import FEEDBACK_PATH, FeedbackSettings
from smtp_edge.config.settings import Settings
from smtp_edge.core.dispatch.context import Context
from smtp_edge.core.dispatch.dispatcher import Dispatcher
from smtp_edge.core.dispatch.dsn import is_report
from smtp_edge.core.hooks import Ticket, WebhookRefusal
from smtp_edge.core.queue.entry import Claim, HistoryNote, NewEntry, QueueEntry
from smtp_edge.core.queue.late_outcomes import LateOutcome, Later
from smtp_edge.core.queue.sql.finding.messages import FoundMail
from smtp_edge.core.send.attempt import AttemptResult
from smtp_edge.envelope import Client, MailData, ReceivedMessage, Recipient
from smtp_edge.features.feedback import inbox, steering, suppression
from smtp_edge.features.feedback.inbox import Inbox, InboxFull, Match
from smtp_edge.features.feedback.journal import Fact, Journal, JournalError
from smtp_edge.features.feedback.report import Report, is_usable, list_mailed_reports
from smtp_edge.features.feedback.sharing import Sharing
from smtp_edge.features.feedback.steering import KnownBlock, Steering
from smtp_edge.features.feedback.suppression import Entry, Origin, Strike, Suppression, decode_entry
from smtp_edge.features.feedback.traffic import Traffic
from smtp_edge.features.feedback.webhook import ProviderWebhook
from smtp_edge.reply import Reply
from smtp_edge.sinks.message.new_body import read_stuffed

log = structlog.get_logger()

REVIEW_S = 5.0
"""The time between two checks whether a blocked exit has recovered."""
PRUNE_S = 3600.0
READING_MAX = 200
"""The most bounces and complaints by mail that wait to be parsed. Further ones only pass through."""

BuildEvents = Callable[[FoundMail, HistoryNote, LateOutcome, str], Sequence[NewEntry]]
"""Returns the queue entries with the event about a late outcome, given the exit's acceptance and what it is about."""


@dataclass(frozen=True, slots=True)
class SuppressedAddress:
    """An entry of the list, for operators. The times are Unix times."""

    address: str
    entry: Entry
    since_s: float
    until_s: float


class Feedback:
    """The feedback of a node that has the section `[feedback]`. Call `start`, `configure` and `stop`.

    `steer` tells the router all blocks. The methods for operators raise JournalError.
    """

    def __init__(
        self,
        context: Context,
        dispatcher: Dispatcher,
        folder: Path,
        steer: Callable[[Collection[Block]], None],
        build_events: BuildEvents,
    ) -> None:
        self._context = context
        self._dispatcher = dispatcher
        self._steer = steer
        self._build_events = build_events
        self._settings = FeedbackSettings()
        self._own_domains = PatternSet.parse(DOMAINS, ())
        """The domains for which the listeners take mail from anybody. Their hosts are mail stores."""
        self._tasks = BackgroundTasks()
        self._reading: set[asyncio.Task[None]] = set()
        self.journal = Journal(folder, self._wall, context.problems, self._apply)
        self._traffic = Traffic()
        self._steering = Steering(self._traffic, steer)
        self.suppression = Suppression(self._traffic)
        self.inbox = Inbox(context, self.journal, self._act)
        self._appliers: Mapping[str, Callable[[Fact], None]] = {
            inbox.KIND: self.inbox.apply,
            steering.KIND: self._steering.apply,
            suppression.KIND: self.suppression.apply,
            suppression.STRIKE_KIND: self.suppression.apply_strike,
        }

    # -- life ----------------------------------------------------------------------------------------------------------

    async def start(self, sharing: Sharing) -> None:
        """Read the journal, and attach to the node."""
        with contextlib.suppress(JournalError):  # mail must flow without it
            await self.journal.replay()
        self._attach(when=True)
        self._tasks.start("feedback journal", self.journal.run)
        self._tasks.start("feedback sharing", lambda: sharing.run(self.journal))
        self._tasks.start("new reports", self.inbox.search_recent)
        self._tasks.start("waiting reports", self.inbox.search_all)
        self._tasks.start("feedback review", self._review)

    def configure(self, settings: Settings, webhooks: Sequence[ProviderWebhook]) -> None:
        """Use the settings and the webhooks of a new configuration."""
        assert settings.feedback is not None
        self._settings = settings.feedback
        plain = [listener for listener in settings.listener if not listener.uses_tables]
        self._own_domains = PatternSet.parse(DOMAINS, [name for listener in plain for name in listener.relay_domains])
        self._context.hooks.webhooks.clear()
        self._context.hooks.webhooks.update({FEEDBACK_PATH + webhook.name: webhook for webhook in webhooks})

    async def stop(self) -> None:
        """Detach from the node, end all blocks here, and close the journal."""
        self._attach(when=False)
        self._context.hooks.webhooks.clear()
        await asyncio.gather(self._tasks.stop(), *self._reading)
        await self.journal.close()
        self._steer(())

    def _attach(self, *, when: bool) -> None:
        hooks = self._context.hooks
        hooks.admit.attach(self, when=when)
        hooks.bar.attach(self._find_bars, when=when)
        hooks.attempted.attach(self._note_attempt, when=when)

    async def _review(self) -> None:
        """End the blocks from which exits have recovered, and forget what has expired, until cancelled."""
        prune_at = self._context.now() + PRUNE_S
        while True:
            await asyncio.sleep(REVIEW_S)
            with contextlib.suppress(JournalError):
                await self.journal.write(self._steering.review(self._wall()))
                if self._context.now() >= prune_at:
                    prune_at = self._context.now() + PRUNE_S
                    self.inbox.prune(self._wall())
                    self.suppression.prune(self._wall())
                    await self.journal.prune()

    def _apply(self, fact: Fact) -> None:
        if fact.kind in self._appliers:  # a later release may have further kinds
            self._appliers[fact.kind](fact)

    def _wall(self) -> float:
        return self._context.clock().timestamp()

    # -- reports that arrive -------------------------------------------------------------------------------------------

    async def store(self, reports: Sequence[Report]) -> None:
        """Store the reports of a webhook on disk. Raises WebhookRefusal, after which the provider repeats them."""
        try:
            await self.inbox.store(reports)
        except InboxFull as error:
            raise WebhookRefusal(503, str(error)) from None
        except JournalError:
            raise WebhookRefusal(503, "the reports cannot be stored now") from None

    def check_recipient(self, client: Client, submission: Submission) -> None:
        """Refuse nothing. This method and `check` implement the hook `admit`."""

    def check(self, message: ReceivedMessage, ticket: Ticket) -> None:
        """Begin to read a client's message if it may be a bounce or a complaint. It neither waits nor changes."""
        if message.client.peer_id or not may_be_report(message.envelope.sender, message.data.header):
            return
        if len(self._reading) < READING_MAX:
            task = asyncio.create_task(self._read_mail(message.data))
            self._reading.add(task)
            task.add_done_callback(self._reading.discard)

    async def _read_mail(self, data: MailData) -> None:
        try:
            content = await _read_beginning(data)
            mail = await run_in_content_thread(parse_report_mail, content)
            await self.inbox.store(list(filter(is_usable, list_mailed_reports(mail))))
        except (MailDataLost, InboxFull, JournalError) as error:
            # Event feedback.not_stored: A bounce or a complaint by mail was passed on without being evaluated.
            log.info("feedback.not_stored", reason=str(error))

    # -- reports whose message this node has ---------------------------------------------------------------------------

    async def _act(self, matches: Sequence[Match]) -> None:
        """Store the events, the lines of history and the facts that follow from reports, in this order.

        The history decides what counts once. After a crash an event may be repeated, with the same id.
        """
        store = self._context.store
        reader = self._context.configuration.reader
        read = [(match, read_failure(match.report.words, match.report.recipient, reader)) for match in matches]
        new = [(match, failure) for match, failure in read if match.is_new]
        events = [entry for match, failure in new for entry in self._list_events(match, failure)]
        await asyncio.gather(*(store.put(entry, claim=False) for entry in events))
        if events:
            self._dispatcher.note_unclaimed()
        if new:
            await store.finder.add_late_notes([(match.mail.queue_id, match.outcome.build_note()) for match, _ in new])
        for match, failure in new:
            self._count(match, failure)
        facts = [fact for match, failure in new for fact in self._plan_block(match, failure)]
        facts += [fact for match, failure in read for fact in self._plan_suppression(match, failure)]
        await self.journal.write(facts)

    def _list_events(self, match: Match, failure: Failure) -> Sequence[NewEntry]:
        about = failure.about.value if match.report.kind is Later.BOUNCED else ""
        return self._build_events(match.mail, match.taken, match.outcome, about)

    def _count(self, match: Match, failure: Failure) -> None:
        """Log a late outcome, and count it for reports. A block is the provider's matter, and is in no share."""
        outcome = match.outcome
        is_hard = match.report.is_hard and failure.reply.permanent and failure.about is not About.ADDRESS
        self._context.store.tally.add_late(match.mail.entry, outcome, is_hard=is_hard)
        fields = {"queue_id": match.mail.queue_id, "next_hop": outcome.hop, "to": outcome.recipient}
        # Event feedback.report: A report says that a message has bounced after its exit accepted it, or has drawn a
        #   complaint. It is not `verified` if it came by mail.
        log.info(
            "feedback.report", **fields, kind=outcome.kind.value, reply=outcome.words, verified=outcome.is_verified
        )

    def _plan_block(self, match: Match, failure: Failure) -> Iterator[Fact]:
        """Yield the fact of a block that a report begins or prolongs."""
        report = match.report
        if not (report.is_verified and report.kind is Later.BOUNCED and failure.about is About.ADDRESS):
            return
        now_s = self._wall()
        taken_s = match.taken.at.timestamp()
        domain = report.recipient.rpartition("@")[2]
        blame = KnownBlock(report.exit, domain, report.words, since_s=now_s, blamed_s=taken_s, delay_s=now_s - taken_s)
        if (fact := self._steering.weigh_report(blame, report.recipient, now_s)) is not None:
            self._steering.apply(fact)  # the next report builds on it
            yield fact

    def _plan_suppression(self, match: Match, failure: Failure) -> list[Fact]:
        """Return the fact that suppresses the recipient of a report, if the report calls for that."""
        report = match.report
        if report.kind is Later.COMPLAINED:
            origin = Origin.COMPLAINT
            is_due = self._settings.suppress_complaints
        else:
            origin = Origin.BOUNCE
            is_due = report.is_hard and failure.is_unknown_user
        if not (is_due and report.is_verified):
            return []
        entry = Entry(origin, report.exit, report.words)
        facts = self.suppression.plan_entry(report.recipient, entry, self._settings.suppress_s, self._wall())
        return _log_entries(facts)

    # -- mail that leaves ----------------------------------------------------------------------------------------------

    def _find_bars(self, claim: Claim) -> Mapping[Recipient, Reply]:
        """Return the suppressed recipients of a delivery. The cluster's own bounces go to any address."""
        bars = self.suppression.find_bars(claim.delivery.recipients, self._wall())
        return {} if bars and is_report(claim.entry) else bars

    def _note_attempt(self, hop: Hop, claim: Claim, result: AttemptResult) -> None:
        """Count the recipients that an exit has accepted, and weigh those that it has refused."""
        if hop.kind is PEER:
            return
        recipients = claim.delivery.recipients
        for recipient, reply in zip(recipients, result.replies, strict=False):
            if reply is not None and reply.positive:
                pair = hop.id, canonical_domain(recipient.domain)
                self._traffic.note_taken(pair, self._wall(), is_smart_host=hop.kind is HopKind.SMART_HOST)
        for recipient, reply, reading in zip(recipients, result.replies, result.readings, strict=False):
            if reply is not None and reading is not None:
                self._note_refusal(hop, claim.entry, recipient, reply, reading)

    def _note_refusal(self, hop: Hop, entry: QueueEntry, recipient: Recipient, reply: Reply, reading: Reading) -> None:
        """Count a refusal against an address if it clearly says that the address does not exist."""
        is_at_rcpt = reading.stage is Stage.RCPT and reading.about is About.RECIPIENT
        is_of_stranger = reading.of_stranger or entry.stranger
        if not is_at_rcpt or is_of_stranger or self._is_mail_store(hop, recipient):
            return
        if not names_unknown_user(reply, recipient.address):
            return
        address = canonical_address(recipient.address).encode("utf-8", "replace").decode()
        strike = Strike(entry.origin or entry.queue_id, self._wall())
        refused = Entry(Origin.REFUSAL, hop.id.removeprefix("host:"), join_failure(reply.line))
        facts = self.suppression.plan_refusal(address, strike, hop.id, refused, self._settings.suppress_s)
        for fact in _log_entries(facts):
            self._apply(fact)  # the next message must not wait for the disk
            self.journal.write_soon(fact)

    def _is_mail_store(self, hop: Hop, recipient: Recipient) -> bool:
        """Return True if an exit has the recipient's mailbox, which may be created at any time."""
        target = self._context.target_of(hop.id)
        is_local = target is None or bool(target.sink) or target.protocol == "lmtp"
        return is_local or self._own_domains.matches(canonical_domain(recipient.domain))

    # -- operators -----------------------------------------------------------------------------------------------------

    async def list_suppressed(self, text: str, count_max: int) -> tuple[list[SuppressedAddress], int]:
        """Return the newest entries whose addresses contain `text`, and the number of all such entries."""
        facts, count = await self.journal.search(suppression.KIND, text, count_max)
        entries = ((fact, decode_entry(fact)) for fact in facts)
        return [
            SuppressedAddress(fact.key, entry, fact.version, fact.expires_s) for fact, entry in entries if entry
        ], count

    async def suppress(self, addresses: Collection[str], by: str, reason: str, for_s: float) -> int:
        """Suppress canonical addresses at all nodes, and return how many were added. 0 s is the configured time."""
        entry = Entry(Origin.OPERATOR, by, join_failure(reason))
        for_s = for_s or self._settings.suppress_s or FeedbackSettings().suppress_s
        now_s = self._wall()
        facts = [fact for address in addresses for fact in self.suppression.plan_entry(address, entry, for_s, now_s)]
        await self.journal.write(facts)
        return len(facts)

    async def unsuppress(self, addresses: Collection[str]) -> int:
        """Let canonical addresses get mail again at all nodes, and return how many of them were suppressed."""
        now_s = self._wall()
        removals = [self.suppression.plan_removal(address, now_s) for address in addresses]
        await self.journal.write([fact for facts in removals for fact in facts])
        return sum(map(bool, removals))

    def list_findings(self) -> list[Finding]:
        """Return the findings about blocked exits."""
        return list(self._steering.list_findings())


async def _read_beginning(data: MailData) -> bytes:
    """Return the first `READ_BYTES_MAX` of a message, or a little more. Raises MailDataLost."""
    content = b""
    async with contextlib.aclosing(read_stuffed(data)) as chunks:
        async for chunk in chunks:
            content += chunk
            if len(content) >= READ_BYTES_MAX:
                break
    return content


def _log_entries(facts: list[Fact]) -> list[Fact]:
    """Log the addresses that these facts suppress, and return the facts."""
    for fact in facts:
        if fact.kind == suppression.KIND and (entry := decode_entry(fact)) is not None:
            # Event feedback.suppressed: An address gets no more mail. `origin` is bounce, refusal or complaint.
            log.info("feedback.suppressed", to=fact.key, origin=entry.origin.value, host=entry.by, reply=entry.reason)
    return facts
