"""Real gossip services on loopback that record what they report."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from datetime import UTC, datetime
from pathlib import Path

from gossip.linkstate import NodeId, NodeInfo
from gossip.pki.identity import Authority, Identity
from gossip.settings import GossipSettings
from gossip.transport.service import GossipService
from tests.support.parts.timed_service import TimedService


class Node:
    """A gossip service, and the events that it has reported."""

    def __init__(self, directory: Path, authority: Authority, name: str, *, join: tuple[str, ...] = ()) -> None:
        certificate, key = authority.issue(name, at=datetime.now(UTC))
        self.name = name
        self.identity = Identity(authority.certificate_pem, certificate, key)
        self.sessions: list[tuple[NodeId, bool]] = []
        self.settings = GossipSettings(listen="127.0.0.1:0", join=join)
        self.state = directory / f"{name}.state"
        self.service = self.build()
        self.address = ""

    def build(self) -> GossipService:
        return TimedService(
            self.identity,
            self.settings,
            state_path=self.state,
            on_change=lambda snapshot: None,
            on_session=lambda node, up, reason: self.sessions.append((node, up)),
        )

    async def start(self) -> str:
        self.address = await self.service.start()
        self.service.publish_info(NodeInfo(self.name, self.address, "127.0.0.1:1"))
        return self.address

    def names(self) -> set[str]:
        return {node.info.name for node in self.service.snapshot().nodes}

    def members_up(self) -> int:
        return len(self.service.peers())


@asynccontextmanager
async def running(*nodes: Node) -> AsyncIterator[None]:
    try:
        yield
    finally:
        for node in nodes:
            await node.service.stop()


async def three(directory: Path, authority: Authority) -> list[Node]:
    first = Node(directory, authority, "n1")
    seed = await first.start()
    others = [Node(directory, authority, name, join=(seed,)) for name in ("n2", "n3")]
    for node in others:
        await node.start()
    return [first, *others]
