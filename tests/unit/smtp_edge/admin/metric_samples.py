"""A sample in which every metric has a value, and an HTTP client that scrapes a metrics server."""

import asyncio
from collections import Counter
from datetime import UTC, datetime, timedelta
from urllib.error import HTTPError
from urllib.request import ProxyHandler, Request, build_opener

from gossip.pki.expiry import CertificateEnd, CertificateKind
from gossip.status import MemberState
from router.decision import HopState
from smtp_edge.admin.metrics.sample import HopSample, MetricsSample
from smtp_edge.base.monitoring.counters import Counters
from smtp_edge.core.queue.entry import ClassBacklog, QueueSummary
from smtp_edge.setup.reload import ActiveConfiguration
from tests.unit.smtp_edge.admin.views import STATS
from tests.waiting import LIMIT_S

AT = datetime(2026, 3, 1, 12, 0, tzinfo=UTC)
SAMPLE = MetricsSample(
    node_id="a" * 32,
    name="relay-a",
    cluster="test",
    uptime_s=120.5,
    counters=Counters(
        accepted=101,
        passed=100,
        relayed=102,
        deferred=103,
        failed=104,
        duplicates_dropped=105,
        reports=Counter({("up", "matched"): 142}),
        webhook_requests=Counter({("up", "refused"): 143}),
    ),
    queue=QueueSummary(
        classes=(ClassBacklog("default", 111, 112, AT - timedelta(seconds=113)), ClassBacklog("idle", 0, 0, None)),
        held=114,
        relayed=115,
        failed=116,
        expired=117,
        corrupt=118,
        bytes_stored=119,
        moved=7,
    ),
    at=AT,
    gossip=STATS,
    members={MemberState.SELF: 1, MemberState.UP: 2},
    hops=(
        HopSample("host:up", "up", 1.0, 0.25, 0.5, 121.5, 0.125, 122, 123),
        HopSample("mx:new.example", "new.example", 0.0, 1.0, 1.0, 1.0, None, 0, 1),
    ),
    hop_states={HopState.UP: 3},
    watchers=4,
    draining=True,
    pinned=124,
    plans=125,
    shares_moved=126,
    suppressed_count=140,
    waiting_reports_count=141,
    configuration=ActiveConfiguration(datetime.fromtimestamp(127, UTC), ("metrics.listen",) * 128, ("a mistake",)),
    ends=(CertificateEnd(CertificateKind.OWN, "relay-a", datetime.fromtimestamp(129, UTC)),),
)
"""All numbers differ, so that a metric which shows the wrong field is noticed."""


async def get(address: str, path: str = "/metrics", method: str = "GET", accept: str = "") -> tuple[int, str, str]:
    """Make a request with the standard library's client, and return the status, the content type and the body."""

    def work() -> tuple[int, str, str]:
        request = Request(f"http://{address}{path}", method=method, headers={"Accept": accept} if accept else {})
        try:
            with build_opener(ProxyHandler({})).open(request, timeout=LIMIT_S) as answer:
                return answer.status, answer.headers["Content-Type"], answer.read().decode()
        except HTTPError as error:
            with error:
                return error.code, error.headers["Content-Type"], error.read().decode()

    return await asyncio.to_thread(work)
