"""Breaks the relays, hosts and links of a simulated mesh, and repairs them."""

from collections.abc import Mapping, Sequence

from smtp_edge.simulation.faults.audit import Audit
from smtp_edge.simulation.faults.history import OVERLOAD_S, FaultHistory, Trouble
from smtp_edge.simulation.faults.rerouting import RerouteTimer
from smtp_edge.simulation.gossip.adapters import WorldClock
from smtp_edge.simulation.machine.disk import Backup
from smtp_edge.simulation.relay import SimulatedRelay
from smtp_edge.simulation.smtp.hang import Hang
from smtp_edge.simulation.smtp.server import finish
from smtp_edge.simulation.topology import Topology
from smtp_edge.testing.faults import HostReply


class FaultInjector:
    """Applies failures and repairs to the relays, smart hosts and links of a running simulation."""

    def __init__(
        self,
        topology: Topology,
        relays: Mapping[str, SimulatedRelay],
        clock: WorldClock,
        reroutes: RerouteTimer,
        audit: Audit,
        history: FaultHistory,
    ) -> None:
        self._topology = topology
        self._relays = relays
        self._clock = clock
        self._reroutes = reroutes
        self._audit = audit
        self._history = history

    def kill(self, name: str) -> None:
        """Kill the process of a relay or host. Its connections are reset, and new ones refused."""
        if name in self._topology.hosts:
            host = self._topology.hosts[name]
            host.refusing = True
            host.break_connections()
        else:
            self._history.switch(Trouble.KILLED, name, on=True)
            self._relays[name].kill()
        self._reroutes.start(name, self._topology.hop_id(name))

    def destroy(self, name: str, backup: Backup | None = None) -> None:
        """Switch off a relay, and replace its disk with `backup` or with an empty one."""
        self.silence(name)
        with self._audit.losing_disk(self._relays[name]):
            self.replace_disk(name, backup)

    def replace_disk(self, name: str, backup: Backup | None = None) -> None:
        """Replace the disk of a relay that is down. Unlike `destroy`, this excuses no loss of mail."""
        self._audit.excuses.record_new_disk(self._relays[name])
        self._audit.rules.forget_moves(self._relays[name])
        self._relays[name].disk.replace(backup)
        self._audit.look()

    def drain(self, name: str, draining: bool) -> None:
        """Begin or end the drain of a relay."""
        self._history.switch(Trouble.DRAINED, name, on=draining)
        self._relays[name].drain(draining)

    def stop(self, name: str) -> None:
        """Stop a relay in an orderly way."""
        relay = self._relays[name]
        is_orderly = relay.alive or not relay.running  # a process that is still starting is killed
        self._history.switch(Trouble.STOPPED if is_orderly else Trouble.KILLED, name, on=True)
        relay.stop()
        self._reroutes.start(name, self._topology.hop_id(name))

    def freeze(self, name: str, for_s: float) -> None:
        """Suspend the process of the relay `name` for `for_s` seconds."""
        self._history.add(Trouble.FROZEN, name, for_s=for_s)
        self._relays[name].freeze(for_s)
        self._reroutes.start(name, self._topology.hop_id(name))
        self._clock.loop.call_later(for_s, self._reroutes.stop, name)

    def cut(self, here: str, there: str) -> None:
        """Drop all packets from one relay to another one. SMTP then stalls in both directions."""
        self._clock.world.network.block(self._relays[here].node_id, self._relays[there].node_id)
        self.block(here, there)
        self.block(there, here)

    def mend(self, here: str, there: str) -> None:
        """Let packets pass again from the relay `here` to the relay `there`, undoing one call of `cut`."""
        world = self._clock.world
        one = self._relays[here].node_id
        other = self._relays[there].node_id
        self._clock.catch_up()
        world.network.unblock(one, other)
        world.retransmit()
        self._clock.arm()
        self.reopen(here, there)
        self.reopen(there, here)

    def reopen(self, here: str, there: str) -> None:
        """Let mail pass again from one relay to another one, unless a cut or a firewall is still between them."""
        network = self._clock.world.network
        one = self._relays[here].node_id
        other = self._relays[there].node_id
        is_cut = network.blocked(one, other) or network.blocked(other, one)
        if not is_cut and other not in self._relays[here].firewalled:
            self.unblock(here, there)

    def silence(self, name: str) -> None:
        """Switch off a relay or host, so that packets to it are dropped."""
        if name in self._topology.hosts:
            self._topology.hosts[name].silent = True
        else:
            self._history.switch(Trouble.KILLED, name, on=True)
            self._relays[name].switch_off()
        self._reroutes.start(name, self._topology.hop_id(name))

    def restart(self, name: str) -> None:
        """Start a new process of a relay or host. A running one is killed first."""
        self._reroutes.stop(name)
        if name in self._topology.hosts:
            host = self._topology.hosts[name]
            host.refusing = False
            host.silent = False
            host.break_connections()
            return
        relay = self._relays[name]
        if relay.running:
            self._history.add(Trouble.KILLED, name)
            relay.kill()
        self._audit.look()
        for trouble in (Trouble.KILLED, Trouble.STOPPED):
            self._history.switch(trouble, name, on=False)
        relay.start()

    def degrade(self, name: str, to: str, speed: float, error_rate: float) -> None:
        """Slow down a host, or the link from a relay to a next hop, and let a share of its transactions fail."""
        if to:
            link = self._topology.link(name, to)
            link.speed = speed
            link.loss = error_rate
        else:
            host = self._topology.hosts[name]
            host.speed = speed
            host.error_rate = error_rate

    def hang(self, name: str, hang: Hang) -> None:
        """Let a host, or the listener of a relay for its peers, begin to hang."""
        self._topology.servers[self._topology.hop_id(name)].hangs.append(hang)
        if name in self._relays:
            self._history.switch(Trouble.HANGS, name, on=True)

    def end_hang(self, name: str, hang: Hang) -> None:
        """End a hang unless it has ended, and answer the sessions that wait for that."""
        server = self._topology.servers[self._topology.hop_id(name)]
        server.hangs = [other for other in server.hangs if other is not hang]
        for waiting in hang.waiting:
            if waiting in server.transactions:  # the workers of a relay share a hang
                finish(waiting, True)
        if not server.hangs:
            self._history.switch(Trouble.HANGS, name, on=False)

    def hang_disk(self, name: str, *, on: bool = True) -> None:
        """Begin or end the hang of a relay's disk."""
        self._relays[name].disk.set_hung(on)
        self._history.switch(Trouble.BAD_DISK, name, on=on)
        self._history.add(Trouble.OVERLOADED, name, for_s=OVERLOAD_S)

    def recover(self, name: str) -> None:
        """End all hangs of a host or relay, including that of its disk."""
        for hang in self._topology.servers[self._topology.hop_id(name)].hangs:
            self.end_hang(name, hang)
        if name in self._relays and self._relays[name].disk.is_hung:
            self.hang_disk(name, on=False)

    def answer(self, host: str, replies: Sequence[HostReply]) -> None:
        """Set the rules by which a simulated smart host refuses mail, replacing its earlier ones."""
        self._topology.hosts[host].replies = replies

    def partition(self, west: Sequence[str], east: Sequence[str]) -> None:
        """Cut two groups of relays and hosts off from each other."""
        for one in west:
            for other in east:
                for here, there in ((one, other), (other, one)):
                    if here in self._relays and (there in self._relays or there in self._relays[here].exits):
                        self.block(here, there)
        groups = ([self._relays[name].node_id for name in group if name in self._relays] for group in (west, east))
        self._clock.world.partition(*groups)
        self._clock.arm()

    def block(self, here: str, there: str, *, refuse: bool = False) -> None:
        """Let no mail pass from a relay to a next hop. With `refuse`, the relay learns that at once."""
        link = self._topology.link(here, there)
        link.blocked = True
        link.refuses = refuse
        self._record_cut(here, there, on=True)
        for hop in self._topology.expand(there):
            self._reroutes.start(hop, self._topology.hop_id(hop), self._topology.expand(here))

    def unblock(self, here: str, there: str) -> None:
        """Let mail pass again from the relay `here` to the next hop `there`."""
        self._topology.link(here, there).unblock()
        self._record_cut(here, there, on=False)
        for hop in self._topology.expand(there):
            self._reroutes.stop(hop, self._topology.expand(here))

    def heal(self) -> None:
        """Restore the network, undoing all calls of `partition` and `block`."""
        for here, there in self._topology.blocked_links():
            self.unblock(here, there)
        self._clock.world.heal()
        self._clock.arm()

    def _record_cut(self, here: str, there: str, *, on: bool) -> None:
        """Record in the history that a cut between the machines of two relays begins or ends. Hosts are left out."""
        if there not in self._topology.hosts:
            ends = (self._relays[self._topology.expand(name)[0]].machine for name in (here, there))
            self._history.switch(Trouble.CUT, *ends, on=on)
