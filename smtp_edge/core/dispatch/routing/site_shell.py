"""Does the waiting for `router.sites`: looks up MX records, gives domains their turns, and reports to `health`."""

import asyncio
import math
from collections.abc import Callable, Coroutine

import structlog

from router.decision import Hop
from router.engine import RoutingEngine
from router.sites.site import Site
from smtp_edge.base.monitoring.causes import Cause
from smtp_edge.base.monitoring.problems import Problems
from smtp_edge.core.dispatch.dispatcher import Dispatcher
from smtp_edge.core.send.delivery_client import DeliveryClient

log = structlog.get_logger()

REPORT_S = 1.0
"""The time between two updates of the problems that `smtpmesh health` shows."""
IDLE_S = 3600.0
"""The time between two such updates while there is no direct delivery."""
IDLE_TURNS_MAX = 20
"""Most turns in a row that may start no attempt, before the event loop goes on to other work.

A domain's mail may have left while the domain was in line, or a route sink may take its time to answer.
"""
THROTTLED_S = 30.0
"""`smtpmesh health` warns when mail has waited for this long for a rate that a site has imposed by its replies."""
NAME_MAX = 80


class SiteShell:
    """Lets mail go on that waits for the MX records of its domain, or for a connection to MX hosts.

    Start the loop with `run`.
    """

    def __init__(
        self,
        engine: RoutingEngine,
        client: DeliveryClient,
        dispatcher: Dispatcher,
        problems: Problems,
        now: Callable[[], float],
    ) -> None:
        self._engine = engine
        self._client = client
        self._dispatcher = dispatcher
        self._problems = problems
        self._now = now
        self._news = asyncio.Event()
        self._tasks: set[asyncio.Task[None]] = set()
        self._report_at = -math.inf
        self._blocked: dict[str, set[Hop]] = {}
        """The sites that blocked this node at the last report, each with the domains that had mail since it began."""
        self._throttled_since: dict[str, float] = {}
        engine.sites.on_wait = self._news.set

    async def run(self) -> None:
        """Start due MX look-ups, and offer free connections to the waiting domains in turn. Runs until cancelled."""
        sites = self._engine.sites
        try:
            while True:
                self._news.clear()
                for hop in self._engine.sites.take_lookups():
                    self._spawn(self._look_up(hop))
                served_at = self._now()
                has_more_turns = self.give_turns()
                if served_at >= self._report_at:
                    self._report(served_at)
                until = served_at if has_more_turns else min(self._report_at, sites.next_timer(served_at) or math.inf)
                timer = asyncio.get_running_loop().call_later(max(0.005, until - self._now()), self._news.set)
                try:
                    await self._news.wait()
                finally:
                    timer.cancel()
        finally:
            for task in self._tasks:
                task.cancel()

    def give_turns(self) -> bool:
        """Offer the free connections to the waiting domains in turn.

        After `IDLE_TURNS_MAX` turns in a row that start no attempt, stop and return True, so that the caller can let
        other work run before it continues.
        """
        sites = self._engine.sites
        idle_turns = 0
        while idle_turns < IDLE_TURNS_MAX and (hop := self._engine.sites.next_turn(self._now())) is not None:
            before = sites.open_count
            self._dispatcher.serve_class(hop.id)
            idle_turns = 0 if sites.open_count > before else idle_turns + 1
        return idle_turns >= IDLE_TURNS_MAX

    def after_attempts(self) -> None:
        """Pass on the connections of attempts that have just ended, before their own domain can take them again."""
        if self._engine.sites.has_waiting_domains:
            self.give_turns()
            self._news.set()  # a reply may have changed when the next message can go

    def _spawn(self, work: Coroutine[None, None, None]) -> None:
        self._tasks.add(task := asyncio.create_task(work))
        task.add_done_callback(self._tasks.discard)

    async def _look_up(self, hop: Hop) -> None:
        """Look up a domain's MX hosts, tell the router, and have the mail routed that has waited for them."""
        hosts: tuple[str, ...] = ()
        try:
            hosts = await self._client.find_mx_hosts(hop.name)
        except Exception:  # the attempt looks the domain up again, and reports what goes wrong
            log.exception("dispatcher.bug", next_hop=hop.id)
        self._engine.sites.locate(hop, hosts, self._now())
        self._report_at = min(self._report_at, self._now() + REPORT_S)
        self._news.set()
        self._dispatcher.serve_class(hop.id)

    # -- health --------------------------------------------------------------------------------------------------------

    def _report(self, now: float) -> None:
        """Update the warnings in `smtpmesh health` about sites (groups of MX hosts) that block or throttle us."""
        sites = list(self._engine.sites.all())
        self._report_at = now + (REPORT_S if sites else IDLE_S)
        self._report_blocks([site for site in sites if site.refusal is not None])
        slowed = [site for site in sites if site.limiter.rate.active and site.waiting]
        self._throttled_since = {site.name: self._throttled_since.get(site.name, now) for site in slowed}
        slowed = [site for site in slowed if now - self._throttled_since[site.name] >= THROTTLED_S]
        if not slowed:
            self._problems.clear(Cause.THROTTLED, "sites")
            return
        site = max(slowed, key=lambda site: len(site.waiting))
        text = (
            f"mail waits because the MX hosts of {_name(site, len(slowed))} throttle this node; `limits` in a "
            f"[[site]] would avoid their refusals, such as {site.limiter.reply}"
        )
        self._problems.show(Cause.THROTTLED, site.name, text, key="sites")

    def _report_blocks(self, refusing: list[Site]) -> None:
        """Log which sites (groups of MX hosts) have begun or ceased to block this node's address, and update `health`.

        When a block ends, the deferred mail of its domains is retried.
        """
        blocked = self._engine.sites.list_blocked()
        for site in refusing:
            if site.name in blocked and site.name not in self._blocked and site.refusal is not None:
                source = self._client.find_source(site.refusal.hop)
                # Event site.blocked: The MX hosts of a site refuse mail from this node's address.
                log.warning("site.blocked", site=site.name, address=source, reply=site.refusal.reply)
        for name, hops in self._blocked.items():
            if name in blocked:
                blocked[name] |= hops
            else:
                # Event site.unblocked: A site no longer blocks this node's address.
                log.info("site.unblocked", site=name)
                self._spawn(self._dispatcher.wake(sorted(hop.id for hop in hops)))
        self._blocked = blocked
        worst = max(refusing, key=lambda site: (site.name in blocked, site.domain_count), default=None)
        if worst is None or worst.refusal is None:
            self._problems.clear(Cause.ADDRESS_BLOCKED, "sites")
            return
        address = self._client.find_source(worst.refusal.hop)
        text = f"the MX hosts of {_name(worst, len(refusing))} refuse mail from this node's address {address}"
        self._problems.show(Cause.ADDRESS_BLOCKED, worst.name, f"{text.rstrip()}: {worst.refusal.reply}", key="sites")


def _name(site: Site, count: int) -> str:
    """Return the name of a site for an operator, and how many others there are if `count` is above 1."""
    name = site.name if len(site.name) <= NAME_MAX else f"{site.name[:NAME_MAX]}..."
    return name + (f" (and of {count - 1} more sites)" if count > 1 else "")
