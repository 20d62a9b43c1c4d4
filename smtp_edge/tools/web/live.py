"""Polls the cluster regularly, keeps the state that every view of the console gets, and notifies open pages."""

import asyncio
import time

import structlog

from smtp_edge.admin.client.answers import UnreachableError
from smtp_edge.admin.client.outages import DAY_S, gather_sightings, merge_sightings
from smtp_edge.admin.client.rates import Rates, read_counters
from smtp_edge.admin.client.sample import Sample, read_sample
from smtp_edge.tools.web.advice import explain_cause
from smtp_edge.tools.web.columns import LinkMemory
from smtp_edge.tools.web.graph import build_graph, list_routes
from smtp_edge.tools.web.history import convert_outages
from smtp_edge.tools.web.nodes import Json, Nodes, RequestError
from smtp_edge.tools.web.page_data import build_page

log = structlog.get_logger()

SAMPLE_S = 2.0
"""The pause between two polls of the cluster."""
EVENTS_MAX = 50
"""Most outages of the last day that the page lists."""
OUTAGES_S = 6.0
"""The pause between two readings of these outages."""


class LivePage:
    """The latest state of the cluster, as the JSON object `page`."""

    def __init__(self, nodes: Nodes, *, is_sandbox: bool = False) -> None:
        self.nodes = nodes
        self.is_sandbox = is_sandbox
        self.page: Json = {"error": ""}
        """Until a node has answered, the only key is `error`."""
        self._links = LinkMemory()
        self._rates = Rates()
        self._sample: Sample | None = None
        self._outages: Json = {"events": []}
        """The latest outages, and once they have been read, the nodes whose records they lack."""
        self._changed = asyncio.Condition()

    @property
    def missing(self) -> dict[str, str]:
        """The reason for each node that did not answer the last poll, by its name."""
        return {node["name"]: node["reason"] for node in self.page.get("missing", ())}

    async def run(self) -> None:
        """Keep `page` up to date until cancelled. Outages are read apart, because a node's disk may hang."""
        await asyncio.gather(self._poll_state(), self._poll_outages())

    async def _poll_outages(self) -> None:
        while True:
            self._outages = await asyncio.to_thread(self._read_outages)
            await asyncio.sleep(OUTAGES_S)

    def _read_outages(self) -> Json:
        now_s = time.time()
        outage_logs = gather_sightings(self.nodes.cluster, now_s - DAY_S, now_s, self.missing)
        shown = convert_outages(merge_sightings(outage_logs, now_s - DAY_S, now_s))
        return {"events": shown["outages"][:EVENTS_MAX], "events_missing": shown["missing"]}

    async def _poll_state(self) -> None:
        while True:
            try:
                self._take(await asyncio.to_thread(read_sample, self.nodes.cluster))
            except UnreachableError as error:
                self.page = {**self.page, "error": str(error)}
            except Exception:  # open pages must not go on showing the last state as current
                # Event web.poll_failed: The console could not process the nodes' answers.
                log.exception("web.poll_failed")
                self.page = {**self.page, "error": "the nodes' answers cannot be shown; see the console's log"}
            async with self._changed:
                self._changed.notify_all()
            await asyncio.sleep(SAMPLE_S)

    async def wait(self) -> None:
        """Wait until `page` has been updated again."""
        async with self._changed:
            await self._changed.wait()

    async def choose_node(self) -> str:
        """Return the name of a node that answered the last poll, for calls that any node can answer.

        Raises RequestError if there is none.
        """
        if "seen_by" not in self.page and not self.page["error"]:
            await self.wait()
        if self.page["error"]:
            raise RequestError(self.page["error"])
        return str(self.page["seen_by"])

    async def read_graph(self, route: str) -> Json:
        """Return the graph of a route at the last poll, by default of the first route. Raises RequestError."""
        await self.choose_node()
        assert self._sample is not None
        route = route or next(iter(self.page["routes"]), "")
        graph = build_graph(self._sample, self._rates.read(), self.page["relays"], route, self._links.worked)
        return graph | {"age_s": time.time() - self._sample.at}

    def _take(self, sample: Sample) -> None:
        """Replace `page` by the state in a new sample."""
        counts = {name: read_counters(name, answers.status) for name, answers in sample.relays.items()}
        self._rates.record(sample.at, counts)
        page = build_page(sample, self._rates.read(), self._rates.unmeasured)
        for finding in page["findings"]:
            finding["help"] = explain_cause(finding["cause"])
        stopped = {route for finding in sample.findings for route in finding.routes}
        routes = list_routes(page["classes"], stopped, sample.relays.values())
        self._links.record(sample.links, page["relays"])
        self._sample = sample
        self.page = {**page, **self._outages, "routes": routes, "error": ""}
