"""Caches the MTA-STS policies of recipient domains in memory and in a file, and refreshes them before they expire.

A known domain costs one dictionary lookup for each new connection. The first message to a domain waits for its policy,
for a bounded time; later refreshes delay no mail. A stored policy stays valid during failures of DNS or HTTPS until its
max_age is over. The rules are in the module `mta_sts`.
"""

import asyncio
import contextlib
import json
from collections import OrderedDict
from collections.abc import Callable
from dataclasses import replace
from datetime import datetime, timedelta
from pathlib import Path

import structlog

from gossip.durable_file import replace_file
from smtp_edge.base.dns.answer import LookupFailed
from smtp_edge.base.dns.client import parse_name
from smtp_edge.base.runtime.background import BackgroundTasks
from smtp_edge.base.runtime.timeouts import within
from smtp_edge.config.settings import MtaStsSettings
from smtp_edge.core.send.dns.resolver import Resolver
from smtp_edge.core.send.tls.mta_sts import (
    ABSENT_S,
    CachedPolicy,
    FetchFailed,
    MtaStsPolicy,
    PolicyError,
    pack,
    parse_policy,
    parse_record,
    unpack,
)
from smtp_edge.core.send.tls.mta_sts_fetch import HttpsFetcher

log = structlog.get_logger()

FILE = "mta-sts.json"
SAVE_S = 2.0
"""Seconds for which changes to the cached policies are collected before the file is written."""
REFRESH_S = 3600.0
"""Time between two checks for policies that expire soon."""
LEARNING_MAX = 50
"""Most policies that are fetched at the same time. Further domains wait."""


class MtaStsCache:
    """Fetches and caches the MTA-STS policy of each recipient domain.

    An instance belongs to one event loop. Call `start` once and `close` once.
    """

    def __init__(
        self,
        settings: MtaStsSettings,
        resolver: Resolver,
        fetcher: HttpsFetcher,
        *,
        path: Path,
        clock: Callable[[], datetime],
    ) -> None:
        self._path = path
        self._clock = clock
        self.configure(settings, resolver, fetcher)
        self._known: OrderedDict[str, CachedPolicy] = OrderedDict()
        self._absent: OrderedDict[str, datetime] = OrderedDict()
        """The domains that have no policy, each with the time at which it is checked again."""
        self._used: set[str] = set()
        """The domains that got mail since their policy was fetched. Their policies are refreshed before they expire."""
        self._learning: dict[str, asyncio.Task[None]] = {}
        self._turns = asyncio.Semaphore(LEARNING_MAX)
        self._saving: asyncio.Task[None] | None = None
        self._background = BackgroundTasks()

    def configure(self, settings: MtaStsSettings, resolver: Resolver, fetcher: HttpsFetcher) -> None:
        """Replace the settings, the resolver and the fetcher. Known policies are kept."""
        self._settings = settings
        self._resolver = resolver
        self._fetcher = fetcher

    # -- start and stop ------------------------------------------------------------------------------------------------

    async def start(self) -> None:
        """Load the stored policies and start refreshing them. A damaged file is logged and ignored."""
        try:
            self._load(await asyncio.to_thread(self._path.read_text, "utf-8"))
        except FileNotFoundError:
            pass
        except (OSError, ValueError) as error:
            # Event mta_sts.file_unreadable: The file of stored policies is damaged, and is ignored.
            log.error("mta_sts.file_unreadable", path=str(self._path), reason=str(error))
        self._background.start("MTA-STS refresh", self._refresh_loop)

    async def close(self) -> None:
        """Cancel the running fetches and save unsaved changes."""
        await self._background.stop()
        tasks = [task for task in (*self._learning.values(), self._saving) if task is not None]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        if self._saving is not None:
            await self._save()

    def _load(self, text: str) -> None:
        table = json.loads(text)
        if not isinstance(table, dict):
            raise ValueError("it holds no table")
        for domain, packed in table.items():
            try:
                self._known[str(domain)] = unpack(packed)
            except PolicyError as error:
                # Event mta_sts.entry_unreadable: One stored policy is damaged, and is ignored.
                log.error("mta_sts.entry_unreadable", domain=str(domain), reason=str(error))

    # -- asking --------------------------------------------------------------------------------------------------------

    async def find(self, domain: str) -> MtaStsPolicy | None:
        """Return the current policy of a domain, or None if it has none or the fetch takes too long."""
        if not domain.isascii():
            domain = _to_ascii(domain)
        at = self._clock()
        cached = self._known.get(domain)
        if cached is not None and cached.is_fresh(at):
            self._known.move_to_end(domain)
            self._used.add(domain)
            if cached.wants_check(at):
                self._learn_soon(domain)
            return cached.policy
        if at < self._absent.get(domain, at):
            return None
        with contextlib.suppress(TimeoutError):
            async with within(self._settings.timeout_s):
                await asyncio.shield(self._learn_soon(domain))
        cached = self._known.get(domain)
        return cached.policy if cached is not None and cached.is_fresh(at) else None

    def _learn_soon(self, domain: str) -> asyncio.Task[None]:
        """Return the task that fetches a domain's policy, and start it unless it is running."""
        task = self._learning.get(domain)
        if task is None:
            task = asyncio.create_task(self._learn(domain))
            self._learning[domain] = task
            task.add_done_callback(lambda done: self._learned(domain, done))
        return task

    def _learned(self, domain: str, task: asyncio.Task[None]) -> None:
        del self._learning[domain]
        if not task.cancelled() and (error := task.exception()) is not None:
            # Event mta_sts.bug: There was an unexpected error while a policy was fetched.
            log.error("mta_sts.bug", domain=domain, exc_info=error)
            self._note_nothing_new(domain)

    # -- learning ------------------------------------------------------------------------------------------------------

    async def _learn(self, domain: str) -> None:
        """Look up a domain's TXT record, and fetch the policy if it is new or the cached one is due for a refresh."""
        async with self._turns:
            record_id = await self._look_up(domain)
            at = self._clock()
            cached = self._known.get(domain)
            is_current = cached is not None and cached.is_fresh(at) and not cached.wants_refresh(at)
            is_unchanged = cached is not None and cached.record_id == record_id
            if record_id is None or (is_current and is_unchanged):
                self._note_nothing_new(domain)
                return
            try:
                policy = parse_policy(await self._fetcher.fetch(domain))
            except (FetchFailed, PolicyError) as error:
                # Event mta_sts.no_policy: A domain's policy could not be fetched or read. `kept` says whether an
                #   earlier one still applies.
                log.warning("mta_sts.no_policy", domain=domain, reason=str(error), kept=cached is not None)
                self._note_nothing_new(domain)
                return
        self._remember(domain, CachedPolicy(policy, record_id, self._clock(), self._clock()))

    async def _look_up(self, domain: str) -> str | None:
        try:
            answer = await self._resolver.lookup(f"_mta-sts.{domain}", "TXT")
        except LookupFailed:
            return None
        return parse_record([str(record) for record in answer.records])

    def _note_nothing_new(self, domain: str) -> None:
        """Record a check without a new policy. A cached one stays until it expires; otherwise the domain has none."""
        at = self._clock()
        cached = self._known.get(domain)
        if cached is not None and cached.is_fresh(at):
            self._known[domain] = replace(cached, checked_at=at)
            return
        self._known.pop(domain, None)
        self._absent[domain] = at + timedelta(seconds=ABSENT_S)
        self._absent.move_to_end(domain)
        while len(self._absent) > self._settings.policies_max:
            self._absent.popitem(last=False)

    def _remember(self, domain: str, cached: CachedPolicy) -> None:
        # Event mta_sts.policy: A domain's MTA-STS policy was fetched.
        log.info("mta_sts.policy", domain=domain, mode=cached.policy.mode.value, max_age_s=cached.policy.max_age_s)
        self._known[domain] = cached
        self._known.move_to_end(domain)
        self._absent.pop(domain, None)
        self._used.discard(domain)
        while len(self._known) > self._settings.policies_max:
            oldest, _ = self._known.popitem(last=False)
            self._used.discard(oldest)
        if self._saving is None:
            self._saving = asyncio.create_task(self._save_later())

    async def _refresh_loop(self) -> None:
        """Renew policies in use before they expire."""
        while True:
            await asyncio.sleep(REFRESH_S)
            self.refresh()

    def refresh(self) -> None:
        """Start fetching the policies that are in use and have passed half of their max_age."""
        at = self._clock()
        for domain in [name for name in self._used if name in self._known]:
            if self._known[domain].wants_refresh(at):
                self._learn_soon(domain)

    # -- the file ------------------------------------------------------------------------------------------------------

    async def _save_later(self) -> None:
        await asyncio.sleep(SAVE_S)
        self._saving = None
        await self._save()

    async def _save(self) -> None:
        content = json.dumps({domain: pack(cached) for domain, cached in self._known.items()}, indent=0).encode()
        try:
            await asyncio.to_thread(replace_file, self._path, content, mode=0o644)
        except OSError as error:
            # Event mta_sts.file_not_written: The file of stored policies cannot be written.
            log.error("mta_sts.file_not_written", path=str(self._path), reason=str(error))


def _to_ascii(domain: str) -> str:
    try:
        return parse_name(domain).to_text(omit_final_dot=True).lower()
    except LookupFailed:
        return domain
