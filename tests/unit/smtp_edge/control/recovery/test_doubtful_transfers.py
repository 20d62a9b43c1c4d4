"""What a relay had received before it died is not sent again by the relay that never heard so."""

from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import cast

from gossip.linkstate import NodeId
from smtp_edge.control.recovery.doubtful_transfers import DoubtfulTransfers
from smtp_edge.core.dispatch.dispatcher import Dispatcher
from smtp_edge.core.dispatch.waiting_delivery import WaitingDelivery
from smtp_edge.core.queue.entry import Claim, DeliveryState
from tests.unit.smtp_edge.core.queue.builders import AT, build_deferral, build_new
from tests.unit.smtp_edge.core.queue.sqlite.stores import build_store

DEAD = NodeId("d" * 32)
DOUBT = f"peer:{DEAD}"


class Memory:
    """What end_received uses of a dispatcher. One of the deliveries waits in memory."""

    def __init__(self) -> None:
        self.waiting = list[WaitingDelivery]()

    def take_out(self, unwanted: Callable[[Claim], bool]) -> list[WaitingDelivery]:
        taken = [item for item in self.waiting if unwanted(item.claim)]
        self.waiting = [item for item in self.waiting if item not in taken]
        return taken

    def take_back(self, taken: Iterable[WaitingDelivery]) -> None:
        self.waiting += taken

    def forget_doubts(self, taken: Iterable[WaitingDelivery]) -> None:
        """Nothing to forget."""


async def test_what_has_arrived_is_over(tmp_path: Path) -> None:
    store, memory = build_store(tmp_path / "queue"), Memory()
    await store.open()
    here, in_memory, missing, elsewhere = (build_new(addresses=(f"{name}@example.org",)) for name in "abcd")
    for new, doubt in ((here, DOUBT), (in_memory, DOUBT), (missing, DOUBT), (elsewhere, "peer:other")):
        (claim,) = (await store.put(new)).claims
        await store.settle([build_deferral(claim, 5, in_doubt_hop=doubt)])
    claims = await store.claim_these([(in_memory.entry.queue_id, 0)], AT)
    memory.waiting = [WaitingDelivery(claim, 0.0) for claim in claims]

    async def find_received(transfers: Mapping[str, int]) -> Mapping[str, str]:
        assert set(transfers.values()) == {2}, "relays that the message had visited"
        assert len(transfers) == 3
        wanted = (here.deliveries[0].transfer_token, in_memory.deliveries[0].transfer_token)
        return {key: "X by relay-b" for key in transfers if key.startswith(wanted)}

    assert await DoubtfulTransfers(store, cast(Dispatcher, memory), lambda: AT).end_received(DEAD, find_received) == 2
    assert not memory.waiting
    assert {claim.entry.queue_id for claim in await store.list()} == {missing.entry.queue_id, elsewhere.entry.queue_id}
    history = await store.history(here.entry.queue_id)
    assert history is not None
    assert history.deliveries[0].state is DeliveryState.RELAYED
    assert history.notes[-1].detail == "had arrived; it is X by relay-b now"
    await store.close()
