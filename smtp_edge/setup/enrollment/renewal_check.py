"""Finds out, long before it is due, whether a node's certificate could be renewed, and shows a finding if not.

Renewal needs an authority that answers, and a folder in which the node can replace its certificate. A system service
expects an authority, because its units start one. Other nodes may have none, so for them its absence is no fault.
"""

import asyncio
import os
from collections.abc import Callable, Iterable

from gossip.pki.identity import Identity
from smtp_edge.base.monitoring.causes import Cause
from smtp_edge.base.monitoring.problems import Problems
from smtp_edge.config.settings import ClusterSettings
from smtp_edge.config.values.endpoints import AUTHORITY_PORT
from smtp_edge.setup.enrollment import client
from smtp_edge.setup.enrollment.renewal import CHECK_S, ListTunnels, find_authorities, list_no_tunnels

RETRY_S = 10.0
"""The time between two checks while renewal would fail."""
SILENCES_MAX = 2
"""So many checks in a row may find no authority without a finding. After a boot, the authority may be a moment late."""


class RenewalCheck:
    """Tests every hour what a renewal needs. `list_addresses` returns the gossip addresses of all members."""

    def __init__(
        self,
        identity: Identity,
        settings: Callable[[], ClusterSettings],
        list_addresses: Callable[[], Iterable[str]],
        problems: Problems,
        *,
        is_service: bool,
        list_tunnels: ListTunnels = list_no_tunnels,
    ) -> None:
        self._identity = identity
        self._settings = settings
        self._list_addresses = list_addresses
        self._list_tunnels = list_tunnels
        self._problems = problems
        self._is_service = is_service
        self._silences = 0

    async def run(self) -> None:
        """Check periodically, until cancelled."""
        while True:
            would_work = await self.check()
            await asyncio.sleep(CHECK_S if would_work else RETRY_S)

    async def check(self) -> bool:
        """Show or clear the finding. Return False if renewal would fail, also if that is not shown yet."""
        cluster = self._settings()
        folder = cluster.certificate.parent
        is_writable = await asyncio.to_thread(os.access, folder, os.W_OK)
        may_fail = not cluster.manual_renewal and (self._is_service or not is_writable)
        is_answered = may_fail and await self._find_authority(cluster)
        is_missing = may_fail and self._is_service and not is_answered
        self._silences = self._silences + 1 if is_missing else 0
        if not is_writable and (is_answered or is_missing):
            fix = "move it and its key to node.data_dir"
            self._show(f"the node cannot write to {folder}, which has {cluster.certificate.name}; {fix}")
            return False
        if self._silences > SILENCES_MAX:
            named = f"at {cluster.authority} or " if cluster.authority else ""
            self._show(f"no authority answers {named}on port {AUTHORITY_PORT} of any node")
        else:
            self._problems.clear(Cause.RENEWAL_FAILS)
        return not is_missing

    async def _find_authority(self, cluster: ClusterSettings) -> bool:
        async for address, _ in find_authorities(cluster, self._list_addresses(), self._list_tunnels):
            if await asyncio.to_thread(client.is_answering, address, self._identity):
                return True
        return False

    def _show(self, reason: str) -> None:
        self._problems.show(Cause.RENEWAL_FAILS, "", f"the cluster certificate will not renew itself: {reason}")
