"""Assigns stored mail to new destination classes after the routes have changed or another node's mail was added.

    round:   deliveries in memory ──take_out──> regroup ──> disk
             deliveries on disk   ── page by page ──> regroup
             until a round changes nothing and no attempt under way has an outdated class

Mail is delivered meanwhile, and each delivery that is claimed from disk is checked before it is routed. An in-doubt
transfer that would have to be split keeps its class until the time for its confirmation is over, because the peer does
not know the tokens of the parts.

A file records the routes by which the mail on disk was classified, so that a start with other routes begins a round.
"""

import asyncio
from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

import structlog

from gossip.durable_file import replace_file
from smtp_edge.base.storage.errors import StoreError
from smtp_edge.core.dispatch.context import Context
from smtp_edge.core.dispatch.dispatcher import Dispatcher
from smtp_edge.core.dispatch.waiting_delivery import WaitingDelivery
from smtp_edge.core.queue.classify import Classifier
from smtp_edge.core.queue.entry import Claim, Reclassification

log = structlog.get_logger()

PAGE_COUNT = 500
ROUND_S = 1.0
"""The pause between two passes that reclassify the queue, in which attempts can end and a disk can recover."""
FIRST = ("", -1)
"""A key that sorts before that of every delivery."""


class Reclassifier:
    """Gives waiting mail new classes after the routes have changed, or after mail of another node was added."""

    def __init__(self, context: Context, dispatcher: Dispatcher, path: Path) -> None:
        """`path` is the file that records the routes by which the stored mail was classified."""
        self._context = context
        self._store = context.store
        self._dispatcher = dispatcher
        self._path = path
        self._wanted = asyncio.Event()
        self.busy = False
        """True while some deliveries may still be in the destination classes of older routes."""

    def begin(self) -> None:
        """Have all stored mail checked against the current routes."""
        self.busy = True
        self._wanted.set()

    async def begin_if_changed(self) -> None:
        """Start reclassifying the stored mail if the routes differ from those of the last run.

        Call it when the node starts.
        """
        if await asyncio.to_thread(_read, self._path) != self._context.configuration.classifier.table.digest():
            self.begin()

    async def run(self) -> None:
        """Reclassify after each call of `begin`. Runs until cancelled."""
        while True:
            if not self.busy:
                await self._wanted.wait()
            self._wanted.clear()
            await self._sort()

    async def _sort(self) -> None:
        """Reclassify the queue repeatedly until all mail has the right class, or until `begin` is called again."""
        context = self._context
        classifier = context.configuration.classifier
        began = context.now()
        moved = Counter[str]()
        with self._dispatcher.checking_classes(lambda claim: _plan(context.configuration.classifier, claim, False)):
            await self._note("")  # a node that stops half way begins again at its next start
            while not self._wanted.is_set():
                # Mail that a peer may already have is not split until that peer has had time to confirm it.
                splits_in_doubt = context.now() - began >= context.configuration.queue.in_doubt_hold_s
                if not await self._round(classifier, moved, splits_in_doubt=splits_in_doubt):
                    await self._note(classifier.table.digest())
                    self.busy = self._wanted.is_set()
                    break
                await asyncio.sleep(ROUND_S)
        if moved:
            # Event queue.rerouted: Waiting mail was moved to other routes after the configuration changed.
            log.info("queue.rerouted", deliveries=moved.total(), classes=dict(moved.most_common(10)))

    async def _round(self, classifier: Classifier, moved: Counter[str], *, splits_in_doubt: bool) -> bool:
        """Reclassify the deliveries in memory and on disk once.

        Returns True if some may still have an outdated class. `moved` counts the changes by class. `splits_in_doubt`
        allows splitting mail that a peer may already have.
        """

        def is_misplaced(claim: Claim) -> bool:
            return classifier.plan(claim) is not None

        try:
            misplaced = await self._sort_memory(classifier, moved, splits_in_doubt)
            misplaced |= self._dispatcher.contains(is_misplaced)  # it may reach the disk after its page was read
            misplaced |= await self._sort_disk(classifier, moved, splits_in_doubt)
        except StoreError as error:
            # Event queue.reroute_failed: Waiting mail could not be moved to its new routes.
            log.error("queue.reroute_failed", reason=str(error))
            return True
        await self._dispatcher.wait_fetched()  # mail that is being claimed is neither in a page nor in memory
        return misplaced or self._dispatcher.contains(is_misplaced)

    async def _sort_memory(self, classifier: Classifier, moved: Counter[str], splits_in_doubt: bool) -> bool:
        """Store new classes for the waiting deliveries in memory that need them. Return True if there were any."""
        taken = self._dispatcher.take_out(lambda claim: _plan(classifier, claim, splits_in_doubt) is not None)
        items = [replace(classifier.regroup(waiting.claim), notes=tuple(waiting.notes)) for waiting in taken]
        await self._regroup(items, moved, taken)
        return bool(items)

    async def _sort_disk(self, classifier: Classifier, moved: Counter[str], splits_in_doubt: bool) -> bool:
        """Give the deliveries on disk their classes under the current routes. Return True if any was outdated.

        `moved` counts the changes by class. `splits_in_doubt` allows splitting mail that a peer may already have.
        """
        after = FIRST
        misplaced = False
        while claims := await self._store.page(after, PAGE_COUNT):
            after = claims[-1].key
            misplaced |= any(classifier.plan(claim) is not None for claim in claims)
            plans = [_plan(classifier, claim, splits_in_doubt) for claim in claims]
            await self._regroup([plan for plan in plans if plan is not None], moved)
            await asyncio.sleep(0)
        return misplaced

    async def _regroup(
        self, items: Sequence[Reclassification], moved: Counter[str], taken: Sequence[WaitingDelivery] = ()
    ) -> None:
        """Store the new classes of some deliveries, and count them in `moved`.

        If the store fails, the deliveries that were `taken` out of memory for this are put back.
        """
        if not items:
            return
        try:
            await self._store.regroup(items)
        except StoreError:
            self._dispatcher.take_back(taken)
            raise
        moved.update(group.class_id for item in items for group in item.groups)
        self._dispatcher.note_unclaimed()

    async def _note(self, digest: str) -> None:
        """Save the hash of the routes by which the stored mail is classified, so that a restart notices a change."""
        try:
            await asyncio.to_thread(replace_file, self._path, digest.encode("ascii"), mode=0o644)
        except OSError as error:  # the next start looks through the queue once more
            # Event queue.routes_not_noted: The node could not record that all mail has its new routes, and checks again
            #   at its next start.
            log.warning("queue.routes_not_noted", path=str(self._path), reason=error.strerror)


def _plan(classifier: Classifier, claim: Claim, splits_in_doubt: bool) -> Reclassification | None:
    """Return the change of class that a delivery needs now, or None.

    A delivery that a peer may already have is split only if `splits_in_doubt` is set, because the peer would not
    recognise the parts as repeats.
    """
    plan = classifier.plan(claim)
    must_stay_whole = bool(claim.delivery.in_doubt_hop) and not splits_in_doubt
    if plan is not None and len(plan.groups) > 1 and must_stay_whole:
        return None
    return plan


def _read(path: Path) -> str:
    try:
        return path.read_text().strip()
    except OSError, UnicodeDecodeError:
        return ""
