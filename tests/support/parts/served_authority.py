"""A certificate authority that serves one test on loopback, with an invitation and its token."""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path

from gossip.pki.identity import Authority
from smtp_edge.config.values.endpoints import Endpoint
from smtp_edge.setup.enrollment.authority_service import AuthorityService, ClusterPart, IssuedCertificate, authority_id
from smtp_edge.setup.enrollment.inheritance import Inheritance
from smtp_edge.setup.enrollment.invitation import Invitation, Token
from smtp_edge.setup.enrollment.names import NodeNames

NOW = datetime.now(UTC).replace(microsecond=0)
SECRET = bytes(range(16))
AUTHORITY = Authority.create("east", at=NOW)
PART = ClusterPart(
    ["192.0.2.1:7946"],
    "192.0.2.1:7900",
    Inheritance(["192.0.2.0/24"], {"route": [{"name": "default"}]}, {"name": "in"}, ["mx.helo"], peers="read"),
)


class Serving:
    """An authority that serves one test, and what it reported."""

    def __init__(
        self, folder: Path, invitation: Invitation | None, authority: Authority = AUTHORITY, *, replaces: bool = False
    ) -> None:
        self.signed: list[IssuedCertificate] = []
        self.refused: list[str] = []
        self.now = NOW
        self.authority = authority
        self.service = AuthorityService(
            authority,
            invitation,
            PART,
            names=NodeNames(folder, own=["mx1"], members=["mx2", "big-2"], operators=["desk"], replace=replaces),
            revocations=folder / "revocations",
            days=90,
            on_signed=self.signed.append,
            on_refused=lambda _client, reason: self.refused.append(reason),
            gossip_state=folder / "gossip.state",
            clock=lambda: self.now,
        )

    def run(self, talk: Callable[[str], Awaitable[None]]) -> None:
        async def main() -> None:
            address = await self.service.start(Endpoint("127.0.0.1", 0))
            ends = asyncio.create_task(self.service.run())
            await asyncio.sleep(0)  # `run` has read the clock
            await talk(str(address))
            ends.cancel()

        asyncio.run(main())


def invitation(**changes: object) -> Invitation:
    return replace(Invitation(SECRET, "*", 1, NOW + timedelta(minutes=15)), **changes)  # type: ignore[arg-type]


def token(address: str) -> Token:
    return Token(authority_id(AUTHORITY), NOW + timedelta(minutes=15), SECRET, address)
