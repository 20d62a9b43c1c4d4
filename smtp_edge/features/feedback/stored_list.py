"""Reads and changes the stored suppression list for operators, and fills a replaced file again."""

from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass

from msgspec.structs import replace

from smtp_edge.base.replies.failures import join_failure
from smtp_edge.config.sections.feedback import SUPPRESS_MAX_S, FeedbackSettings
from smtp_edge.control.shared_facts.archive import Archive
from smtp_edge.control.shared_facts.journal import PAGE_COUNT, Fact, decode_body
from smtp_edge.features.feedback import suppression
from smtp_edge.features.feedback.inbox import Inbox
from smtp_edge.features.feedback.journal import FeedbackJournal
from smtp_edge.features.feedback.suppression import Entry, Origin
from smtp_edge.features.feedback.verdicts import Verdicts


@dataclass(frozen=True, slots=True)
class SuppressedAddress:
    """An entry of the list, for operators. The times are Unix times."""

    address: str
    entry: Entry
    since_s: float
    until_s: float


class ListFull(Exception):
    """Raised if the list has no room for an operator's entries."""


class StoredList:
    """The list of one node, as its journal has it. `wall` returns the Unix time. All methods raise JournalError."""

    def __init__(
        self,
        journal: FeedbackJournal,
        archive: Archive | None,
        verdicts: Verdicts,
        inbox: Inbox,
        wall: Callable[[], float],
    ) -> None:
        self._journal = journal
        self._archive = archive
        self._verdicts = verdicts
        self._suppression = verdicts.suppression
        self._inbox = inbox
        self._wall = wall
        self._refilled_count = 0

    async def list_suppressed(self, text: str, count_max: int) -> tuple[list[SuppressedAddress], int]:
        """Return the newest entries whose addresses contain `text`, and the number of all such entries."""
        await self.refill()
        facts, count = await self._journal.search_entries(text, count_max)
        return list(_decode_entries(facts)), count

    async def list_by_address(self, text: str, after: str, count_max: int) -> list[SuppressedAddress]:
        """Return the entries whose addresses contain `text` and follow `after`, ordered by address."""
        await self.refill()
        return list(_decode_entries(await self._journal.list_entries(text, after, count_max)))

    async def suppress(self, addresses: Collection[str], by: str, reason: str, for_s: float) -> int:
        """Suppress canonical addresses at all nodes, as `restore` does. 0 s is the configured time."""
        entry = Entry(Origin.OPERATOR, by, join_failure(reason))
        until_s = self._wall() + (for_s or self._verdicts.settings.suppress_s or FeedbackSettings().suppress_s)
        return await self.restore([SuppressedAddress(address, entry, 0.0, until_s) for address in addresses])

    async def restore(self, items: Sequence[SuppressedAddress]) -> int:
        """Add the entries that have not ended, all or none, and return their number. Raises ListFull."""
        now_s = self._wall()
        if sum(not self._suppression.has(item.address, now_s) for item in items) > self._suppression.room:
            raise ListFull(f"the list is full: it takes {suppression.ADDRESSES_MAX} addresses")
        facts = []
        for item in items:
            until_s = min(item.until_s, now_s + SUPPRESS_MAX_S)
            facts += self._suppression.plan_entry(
                item.address, replace(item.entry, since_s=item.since_s), until_s, now_s
            )
        await self.save(facts)
        return len(facts)

    async def unsuppress(self, addresses: Collection[str]) -> int:
        """Let canonical addresses get mail again at all nodes, and return how many of them were suppressed."""
        now_s = self._wall()
        count = sum(self._suppression.has(address, now_s) for address in addresses)
        facts = []
        for address in addresses:
            facts += self._suppression.plan_removal(address, now_s) + self._verdicts.plan_pardon(address, now_s)
        await self.save(facts)
        return count

    async def save(self, facts: Sequence[Fact]) -> None:
        """Store these facts and all earlier ones, also in the queue's database if there is one."""
        await self.refill()
        await self._journal.flush()
        await self._journal.write(facts)
        if self._archive is not None:
            await self._archive.save_now()

    async def refill(self) -> None:
        """Write the entries and reports in memory into a file that has replaced a damaged one."""
        await self._journal.check()
        replaced_count = self._journal.replaced_count
        if replaced_count == self._refilled_count:
            return
        addresses = self._suppression.list_addresses()
        for start in range(0, len(addresses), PAGE_COUNT):
            some = addresses[start : start + PAGE_COUNT]
            await self._journal.write([fact for address in some for fact in self._suppression.recall(address)])
        await self._journal.write(self._inbox.list_facts())
        self._refilled_count = replaced_count


def _decode_entries(facts: Sequence[Fact]) -> Iterator[SuppressedAddress]:
    for fact in facts:
        if (entry := decode_body(fact, Entry)) is not None:
            yield SuppressedAddress(fact.key, entry, entry.since_s or fact.version, fact.expires_s)
