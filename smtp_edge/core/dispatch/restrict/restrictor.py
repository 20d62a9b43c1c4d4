"""Gives new mail its restriction before it is stored, and stores a restriction that changes while its mail waits.

New mail waits `ACCEPT_WAIT_S` for the `route` sinks. Without their answer it is stored as undecided, and the answer is
stored when it comes. The first attempt uses that answer too, so the sinks are not asked twice.
"""

import asyncio
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import reduce
from itertools import batched

import structlog

from router.binding import Binding
from router.policy import ANY_WAY, RoutePolicy
from router.value import replace
from smtp_edge.base.storage.errors import StoreError
from smtp_edge.config.own_classes import EXPANSION, OWN_CLASSES, REFUSED
from smtp_edge.config.provider_demands import has_provider_fields
from smtp_edge.core.dispatch.context import Context
from smtp_edge.core.dispatch.early_answers import EarlyQuestion
from smtp_edge.core.dispatch.hops.next_hop import find_constraints, make_request
from smtp_edge.core.dispatch.restrict.rules import (
    agrees_with,
    build_undecided,
    find_inherited,
    list_needs,
    list_needs_of_expansion,
    restrict,
)
from smtp_edge.core.dispatch.waiting_delivery import WaitingDelivery, list_providers
from smtp_edge.core.queue.classify import split_token
from smtp_edge.core.queue.entry import (
    Claim,
    ClassGroup,
    NewEntry,
    QueuedDelivery,
    Rebinding,
    Reclassification,
    claim_fresh,
)
from smtp_edge.core.queue.restriction import UNRESTRICTED, Restriction, allow_the_same
from smtp_edge.envelope import HEADER_KEPT_MAX, Recipient
from smtp_edge.sinks.api import Unreachable
from smtp_edge.sinks.engine.advice import NO_ADVICE, Advice
from smtp_edge.sinks.engine.each_recipient import Divided
from smtp_edge.sinks.message.message import read_whole_header

log = structlog.get_logger()

ACCEPT_WAIT_S = 0.05
"""How long new mail waits for the `route` sinks. With a higher value, a slow sink delays the 250 for longer."""
LATE_COUNT_MAX = 2
"""After this many late answers in a row, new mail does not wait for the same sinks until they answer in time again."""
OPEN_MAX = 25
"""Most open questions about new mail. With more, a slow sink would have no room for those of the scheduler."""
TOGETHER_MAX = 16
"""Most deliveries of one message, such as the copies of a list, about which the sinks are asked at once."""
NOT_ROUTED = (EXPANSION, REFUSED)
"""The classes of mail that takes no route as it is. Its restriction is for its second copy and its reports."""


@dataclass(slots=True)
class _Part:
    """Some recipients of new mail, with what the sinks have said about them."""

    waiting: WaitingDelivery
    question: EarlyQuestion | None = None
    """None if no sink was asked."""
    needs_answer: bool = False
    is_worth_waiting: bool = False

    @property
    def answer(self) -> Advice | Divided | None:
        """The answer of the sinks, or None if there is none yet."""
        if self.question is not None:
            return self.question.answer
        return None if self.needs_answer else NO_ADVICE

    @property
    def awaited(self) -> asyncio.Task[None] | None:
        """The task that will get the answer, if the mail is to wait for it."""
        if self.question is None or self.question.task.done():
            return None
        return self.question.task if self.is_worth_waiting else None


class Restrictor:
    """Applies `restrict` to deliveries, and has the results stored."""

    def __init__(self, context: Context) -> None:
        self._context = context

    # -- new mail ------------------------------------------------------------------------------------------------------

    def concerns(self, new: NewEntry) -> bool:
        """Return False if `restrict_new` would leave a message as it is. This is quick."""
        configuration = self._context.configuration
        entry = new.entry
        if entry.has_events:
            return False
        header = entry.data.header
        if configuration.sinks.advises or len(header) >= HEADER_KEPT_MAX or has_provider_fields(header):
            return True
        find_binding = configuration.classifier.table.find_binding
        return any(item.class_id in NOT_ROUTED or find_binding(item.class_id) for item in new.deliveries)

    async def restrict_new(self, new: NewEntry, *, client_waits: bool = False) -> NewEntry:
        """Return a new message with the restriction of each delivery. Raises MailDataLost.

        A delivery is divided if the sinks treat its recipients differently. `ACCEPT_WAIT_S` applies to the whole
        message if its `client_waits`, and otherwise to every `TOGETHER_MAX` deliveries.
        """
        if not self.concerns(new):
            return new
        context = self._context
        if len(new.entry.data.header) >= HEADER_KEPT_MAX:
            new = await _note_providers(new)
        until = context.now() + ACCEPT_WAIT_S
        deliveries: list[QueuedDelivery] = []
        claims = (replace(claim, delivery=item) for claim, item in zip(claim_fresh(new), new.deliveries, strict=True))
        for some in batched(claims, TOGETHER_MAX, strict=False):
            if deliveries:
                await asyncio.sleep(0)
            deliveries += await self._restrict_some(
                some, until if client_waits else context.now() + ACCEPT_WAIT_S, len(deliveries)
            )
        return replace(new, deliveries=tuple(deliveries))

    async def regroup(self, claim: Claim) -> Reclassification:
        """Return the change that gives mail its classes and restrictions after no sink has expanded it."""
        plan = self._context.configuration.classifier.regroup(claim)
        wait = claim.delivery.wait
        blank = claim.delivery.restrict(UNRESTRICTED, "")
        deliveries = (
            blank.but(
                class_id=group.class_id,
                recipients=group.recipients,
                transfer_token=group.transfer_token,
                priority=group.priority,
                policy=group.policy,
                wait=replace(blank.wait, route=(group.wait or wait).route, routed_by=(group.wait or wait).routed_by),
            )
            for group in plan.groups
        )
        new = await self.restrict_new(NewEntry(claim.entry, tuple(deliveries)))
        groups = (
            ClassGroup(
                it.class_id,
                it.recipients,
                it.transfer_token,
                it.priority,
                it.policy,
                it.wait if it.wait != wait else None,
            )
            for it in new.deliveries
        )
        return replace(plan, groups=tuple(groups))

    async def _restrict_some(self, claims: Sequence[Claim], until: float, first_copy: int) -> list[QueuedDelivery]:
        """Return the restricted deliveries that some new ones become, numbered from `first_copy`."""
        parts = await self._ask_until((claim for claim in claims if claim.delivery.class_id not in NOT_ROUTED), until)
        deliveries = [self._conclude(part, copy) for copy, part in enumerate(parts, first_copy)]
        for claim in claims:
            if claim.delivery.class_id in NOT_ROUTED:
                restricted = claim.delivery.restrict(await self._foresee(claim, until), self._context.node_id)
                deliveries.append(restricted.but(copy=first_copy + len(deliveries)))
        return deliveries

    async def _foresee(self, claim: Claim, until: float) -> Restriction:
        """Return the restriction of mail that awaits expansion or its bounce, from the rules for its recipients.

        An alias's targets are not known yet. So if any rule applies, it waits for a node that has the sinks and routes.
        """
        delivery = claim.delivery
        groups = self._context.configuration.classifier.regroup(claim).groups
        routed = (_narrow(claim, group.recipients, class_id=group.class_id, policy=group.policy) for group in groups)
        parts = await self._ask_until(routed, until)
        policy = reduce(
            RoutePolicy.combine, (replace(group.policy, above_bytes=0) for group in groups), delivery.policy
        )
        bindings = {restrict(self._context, part.waiting, _read_advice(part)).binding for part in parts}
        if delivery.class_id == REFUSED and len(bindings) == 1:
            return Restriction(policy, bindings.pop())
        has_hosts = any(binding is not None and not binding.provider for binding in bindings)
        if not (has_hosts or policy.confines_mail):
            return UNRESTRICTED
        needs = list_needs_of_expansion(self._context, [part.waiting for part in parts])
        return Restriction(policy, build_undecided(self._context, needs))

    async def _ask_until(self, claims: Iterable[Claim], until: float) -> list[_Part]:
        """Ask the sinks about deliveries, and return their parts when all have answers, or at the time `until`."""
        parts = [part for claim in claims for part in self._ask(claim, until)]
        while True:  # each further round has smaller parts
            awaited = [task for part in parts if (task := part.awaited) is not None]
            if awaited:
                await asyncio.wait(awaited, timeout=max(0.0, until - self._context.now()))
            if not any(isinstance(part.answer, Divided) for part in parts):
                return parts
            parts = [smaller for part in parts for smaller in self._divide(part, until)]

    def _divide(self, part: _Part, until: float) -> Iterator[_Part]:
        """Yield the parts into which an answer divides some recipients, or else these recipients."""
        if not isinstance(part.answer, Divided):
            yield part
            return
        for recipients in part.answer.parts:
            yield from self._ask(_narrow(part.waiting.claim, recipients), until)

    def _ask(self, claim: Claim, until: float) -> Iterator[_Part]:
        """Begin to ask the sinks about a delivery. Yield its parts, which different sinks concern."""
        context = self._context
        sinks = context.configuration.sinks
        now = context.now()
        waiting = WaitingDelivery(claim, now, now - (context.clock() - claim.entry.received_at).total_seconds())
        inherited = find_inherited(context, claim)
        is_decided = inherited is not None and inherited.is_final
        if is_decided or not sinks.advises or claim.delivery.class_id in OWN_CLASSES:
            yield _Part(waiting)
            return
        forbidden = context.routing.find_forbidden(waiting) if claim.delivery.policy is not ANY_WAY else None
        request = make_request(waiting, find_constraints(waiting, now, forbidden.hops if forbidden else ()), now)
        if len(groups := sinks.split_for_routing(request)) > 1:
            for recipients in groups:
                yield from self._ask(_narrow(claim, recipients), until)
            return
        names = sinks.name_advisers(request)
        early = context.early_answers
        if not names or now > until or early.open_count >= OPEN_MAX:
            yield _Part(waiting, needs_answer=bool(names))
            return
        question = EarlyQuestion(request, sinks, now)
        question.task = context.tasks.spawn(self._answer(question, names), at_once=True)
        yield _Part(waiting, question, is_worth_waiting=early.late_counts[names] < LATE_COUNT_MAX)

    async def _answer(self, question: EarlyQuestion, names: tuple[str, ...]) -> None:
        """Get the answer to a question, and count whether the sinks with these names were late."""
        early = self._context.early_answers
        early.open_count += 1
        try:
            question.answer = await question.sinks.route(question.request, question.answers, early=True)
        finally:
            early.open_count -= 1
        if self._context.now() - question.asked_at > ACCEPT_WAIT_S:
            early.late_counts[names] += 1
        else:
            early.late_counts.pop(names, 0)

    def _conclude(self, part: _Part, copy: int) -> QueuedDelivery:
        """Return the restricted delivery of a part, and keep its question for the first attempt."""
        context = self._context
        waiting = part.waiting
        restriction = restrict(context, waiting, _read_advice(part))
        delivery = self._apply(waiting.claim, restriction).but(copy=copy)
        if (question := part.question) is not None:
            context.early_answers.keep((delivery.queue_id, copy), question)
            if question.answer is None:
                context.tasks.spawn(self._store_late(question, replace(waiting.claim, delivery=delivery)))
        return delivery

    async def _store_late(self, question: EarlyQuestion, claim: Claim) -> None:
        """Store the restriction of undecided mail when the sinks answer, unless the scheduler awaits that answer."""
        await asyncio.wait([question.task])
        if isinstance(question.answer, Advice) and not question.is_taken:
            self.revise(WaitingDelivery(claim, question.asked_at), question.answer)

    # -- mail that waits -----------------------------------------------------------------------------------------------

    def revise(self, waiting: WaitingDelivery, advice: Advice) -> Binding | None:
        """Restrict a delivery anew before an attempt, and return its binding. A change is stored in the background.

        The last binding stays in force while the sinks name no hop, and for mail that is only handed to a peer.
        Undecided mail becomes this node's own, so that it follows later changes of the sinks here.
        """
        claim = waiting.claim
        before = claim.delivery.wait.binding
        is_only_carried = waiting.peers_only and before is not None and bool(before.exits)
        is_undecided = before is not None and bool(before.awaits)
        if is_only_carried or (isinstance(advice.answer, Unreachable) and not is_undecided):
            return before
        restriction = restrict(self._context, waiting, advice)
        if restriction.binding == before and not is_undecided:
            return before
        delivery = self._apply(claim, restriction)
        waiting.rebind(delivery.wait.binding, delivery.wait.bound_by)
        if not allow_the_same(before, delivery.wait.binding):
            self._context.tasks.spawn(self._store(Rebinding(delivery, before)))
        return restriction.binding

    def adopt_if_agreed(self, waiting: WaitingDelivery, inherited: Binding) -> None:
        """Make an inherited binding this node's own if its rules give the same. The delivery does not wait for that."""
        context = self._context
        has_waited = bool(waiting.claim.delivery.wait.reason)
        if waiting.is_compared or not has_waited or context.early_answers.open_count >= OPEN_MAX:
            return
        waiting.is_compared = True
        if list_needs(context, waiting):
            context.tasks.spawn(self._compare(waiting, inherited), at_once=True)

    async def _compare(self, waiting: WaitingDelivery, inherited: Binding) -> None:
        context = self._context
        now = context.now()
        request = make_request(waiting, find_constraints(waiting, now), now)
        question = EarlyQuestion(request, context.configuration.sinks, now)
        await self._answer(question, question.sinks.name_advisers(request))
        if waiting.claim.delivery.wait.binding != inherited or not isinstance(question.answer, Advice):
            return
        if agrees_with(context, waiting, question.answer, inherited):
            waiting.rebind(inherited, context.node_id)
            await self._store(Rebinding(waiting.claim.delivery, inherited))

    def _apply(self, claim: Claim, restriction: Restriction) -> QueuedDelivery:
        """Return a delivery with a new restriction. An inherited binding stays one, and does not lose its last exit."""
        delivery = claim.delivery
        if find_inherited(self._context, claim) is None:
            return delivery.restrict(restriction, self._context.node_id)
        has_exits = restriction.binding is not None and bool(restriction.binding.exits)
        return delivery.restrict(restriction, delivery.wait.bound_by) if has_exits else delivery

    async def _store(self, rebinding: Rebinding) -> None:
        try:
            await self._context.store.rebind(rebinding)
        except StoreError as error:
            # Event queue.binding_not_stored: The hosts that a waiting message may use could not be stored. They are
            #   stored with the outcome of its attempt.
            log.warning("queue.binding_not_stored", queue_id=rebinding.delivery.queue_id, reason=str(error))


def _read_advice(part: _Part) -> Advice | None:
    return part.answer if isinstance(part.answer, Advice) else None


def _narrow(claim: Claim, recipients: tuple[Recipient, ...], **changes: object) -> Claim:
    """Return a new delivery with only some of its recipients."""
    if recipients != claim.delivery.recipients:
        changes["transfer_token"] = split_token(claim.delivery.transfer_token, recipients)
        claim = claim.narrow(recipients)
    return replace(claim, delivery=claim.delivery.but(**changes))


async def _note_providers(new: NewEntry) -> NewEntry:
    """Return a message whose deliveries name the providers that its header demands, which is too long to be kept."""
    header = await read_whole_header(new.entry.data)
    samples = {delivery.priority: delivery for delivery in new.deliveries}
    demanded = {key: await asyncio.to_thread(list_providers, new.entry, item, header) for key, item in samples.items()}
    deliveries = (item.but(wait=replace(item.wait, providers=demanded[item.priority])) for item in new.deliveries)
    return replace(new, deliveries=tuple(deliveries))
