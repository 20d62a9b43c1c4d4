"""The calls with which a test gives an operator's orders to a mesh. They run the code of the real commands."""

from collections.abc import Awaitable, Callable
from functools import partial

from router.decision import Hop
from smtp_edge.control.overrides import Overrides
from smtp_edge.control.queue_transitions import OrderAction, QueueOrder
from smtp_edge.core.queue.search.selection import Selection
from smtp_edge.node.node import Node
from smtp_edge.simulation.mesh.running import RunningMesh
from smtp_edge.simulation.relay import OPERATOR
from smtp_edge.simulation.topology import MeshError, check_number


class MeshOrders(RunningMesh):
    """Checks the arguments of each order, and schedules it."""

    def drain(self, name: str, *, at: float | None = None) -> None:
        """Drain a relay, which then takes no mail and hands its queue to others, or drain a host on all relays.

        The order holds until `undrain`, over kills and restarts.
        """
        self._at_each(name, at, partial(self._drain, True), f"drain {name}")

    def undrain(self, name: str, *, at: float | None = None) -> None:
        """Return a drained relay or host to service."""
        self._at_each(name, at, partial(self._drain, False), f"undrain {name}")

    def pin(self, relay: str, class_id: str, hop: str, *, for_s: float = 3600.0, at: float | None = None) -> None:
        """Send all mail of a class (the name of a route, or `default`) from one relay to one host or relay."""
        self._topology.check_link(relay, hop)
        check_number(for_s, "for_s", above=True)
        here = self._topology.expand(relay)[0]
        there = self._topology.expand(hop)[0]
        self._check_when_built(lambda: self._check_pin(here, class_id, there))
        to = Hop.parse(self._topology.hop_id(there))
        text = f"pin {class_id} to {hop} at {relay}"
        self._order(relay, at, lambda node: node.overrides.pin(class_id, to, for_s, OPERATOR), text)

    def hold(self, relay: str, *, at: float | None = None) -> None:
        """Hold the mail that waits at a relay, as `smtpmesh queue hold --all` does."""
        self._order(relay, at, partial(_order_all, OrderAction.HOLD), f"hold the mail at {relay}")

    def release(self, relay: str, *, at: float | None = None) -> None:
        """Release the held mail of a relay, as `smtpmesh queue release --all` does."""
        self._audit.rules.limits_apply = False
        self._order(relay, at, partial(_order_all, OrderAction.RELEASE), f"release the mail at {relay}")

    def stop_sender(self, relay: str, sender: str, *, at: float | None = None) -> None:
        """Run `smtpmesh sender stop SENDER` at a relay, which tells the others."""
        self._order(relay, at, lambda node: node.senders.stop_sender(sender, OPERATOR, ""), f"stop sender {sender}")

    def resume_sender(self, relay: str, sender: str, *, at: float | None = None) -> None:
        """Run `smtpmesh sender resume SENDER` at a relay, which tells the others."""
        self._order(relay, at, lambda node: node.senders.resume_sender(sender, OPERATOR, ""), f"resume sender {sender}")

    def _check_pin(self, relay: str, class_id: str, hop: str) -> None:
        """Raise MeshError unless `relay` can send mail of a class to `hop`, and the mail can reach an exit then."""
        table = self._table_of(relay)
        wanted = table.find_class(class_id)
        if wanted is None:
            raise MeshError(
                f"there is no route {class_id!r}; {relay} has {', '.join(rule.name for rule in table.rules)}"
            )
        if not self._topology.allows(wanted, hop):
            raise MeshError(f"mail of {class_id} does not leave by {hop}")
        if self._topology.link(relay, hop).missing:
            raise MeshError(f"{relay} cannot send mail to {hop}: they are apart")

        def is_usable(here: str, there: str) -> bool:
            return there != relay and not self._topology.link(here, there).missing

        if not self._topology.find_exits(hop, wanted, is_usable):
            raise MeshError(f"mail of {class_id} that is pinned to {hop} can reach no smart host from there")

    def _drain(self, draining: bool, name: str) -> None:
        """Begin or end the drain of the relay `name`, or of the host `name` at all relays that have it."""
        if name in self.relays:
            self._faults.drain(name, draining)
        order = Overrides.drain_host if draining else Overrides.undrain_host
        for relay in self.relays.values():
            if name in relay.exits:
                relay.order(lambda node: order(node.overrides, name, OPERATOR))

    def _order(self, relay: str, at: float | None, work: Callable[[Node], Awaitable[object]], text: str) -> None:
        """Have each worker of a relay carry out an operator's order at the time `at`."""
        self._at_each(self._topology.check_relay(relay), at, lambda each: self.relays[each].order(work), text)


async def _order_all(action: OrderAction, node: Node) -> None:
    await node.queue_commands.carry_out_fully(QueueOrder(action, Selection(), OPERATOR, all=True))
