"""The calls with which a test makes parts of a mesh fail and recover. `smtp_edge.simulation.faults` does the work."""

import math
import random
from collections.abc import Collection, Iterable, Sequence
from functools import partial
from typing import Self

from smtp_edge.simulation.faults.effects import check_hang, check_slowdown
from smtp_edge.simulation.faults.player import FaultPlayer
from smtp_edge.simulation.faults.schedule import describe_schedule, draw_faults, draw_unhealed, parse_kinds
from smtp_edge.simulation.mesh.declarations import as_names
from smtp_edge.simulation.mesh.running import RunningMesh
from smtp_edge.simulation.smtp.hang import Hang
from smtp_edge.simulation.smtp.late_bounces import LateBounce
from smtp_edge.simulation.smtp.message import read_name
from smtp_edge.simulation.topology import MeshError, check_number
from smtp_edge.testing.faults import HangStage, HostReply, describe_replies


class MeshFailures(RunningMesh):
    """Checks the arguments of each failure, and schedules it."""

    def kill(self, name: str, *, at: float | None = None) -> None:
        """Kill the process of a relay or host, as `kill -9` does. Its connections are reset, and new ones refused."""
        self._at_each(name, at, lambda each: self._faults.kill(each), f"kill {name}", fails=True)

    def restart(self, name: str, *, at: float | None = None) -> None:
        """Start a relay or host again. A relay finds its queue as it was."""
        self._at_each(name, at, lambda each: self._faults.restart(each), f"restart {name}")

    def destroy(self, relay: str, *, at: float | None = None) -> None:
        """Destroy the machine of a relay with its disk. Mail that has no second copy is lost (see `destroyed`).

        `restart` starts a new machine of that name with an empty queue.
        """
        self._topology.check_relay(relay)
        self._at_each(relay, at, lambda each: self._faults.destroy(each), f"destroy {relay}", fails=True)

    def stop(self, relay: str, *, at: float | None = None) -> None:
        """Stop a relay in an orderly way, as SIGTERM does. `restart` starts it again."""
        self._topology.check_relay(relay)
        self._at_each(relay, at, lambda each: self._faults.stop(each), f"stop {relay}", fails=True)

    def freeze(self, relay: str, for_s: float, *, at: float | None = None) -> None:
        """Suspend the process of a relay for `for_s` seconds, as if its virtual machine were paused."""
        self._topology.check_relay(relay)
        check_number(for_s, "for_s", high=1e9, above=True)
        text = f"freeze {relay} for {for_s:g} s"
        self._at_each(relay, at, lambda each: self._faults.freeze(each, for_s), text, fails=True)

    def silence(self, name: str, *, at: float | None = None) -> None:
        """Switch off a relay or host, so that packets to it are dropped and nothing answers."""
        self._at_each(name, at, lambda each: self._faults.silence(each), f"silence {name}", fails=True)

    def degrade(
        self, name: str, *, to: str = "", speed: float = 0.2, error_rate: float = 0.5, at: float | None = None
    ) -> None:
        """Make a host or a link slow and unreliable. `speed=1, error_rate=0` ends that.

        `speed` is a factor on the capacity. A host fails with 451 replies. With `to`, the link from the relay `name` to
        that next hop is degraded, and it fails by breaking connections before the final dot.
        """
        if (self._topology.check_name(name) in self._topology.hosts) == bool(to):
            raise MeshError(f"{name}: degrade a host, or the link from a relay to a next hop")
        if to:
            self._topology.check_link(name, to)
        if speed == 0:
            raise MeshError(f"what has no speed is silent: use {'block' if to else 'silence'}")
        check_number(speed, "speed", high=100)
        check_number(error_rate, "error_rate", high=1)
        if speed < 1 and not error_rate:
            self._check_when_built(partial(check_slowdown, self._topology, name, to))
        text = f"degrade {name}{f' -> {to}' if to else ''} to {speed:.0%}, {error_rate:.0%} errors"
        self._at(at, lambda: self._faults.degrade(name, to, speed, error_rate), text, fails=speed < 1 or error_rate > 0)

    def hang(
        self,
        name: str,
        at: HangStage = "rcpt",
        *,
        share: float = 1.0,
        sender: str = "*",
        recipient: str = "*",
        relays: Sequence[str] = (),
        delay_s: float = math.inf,
        keeps: bool = True,
        since: float | None = None,
        until: float = math.inf,
    ) -> None:
        """Make a host, or a relay towards its peers, fall silent at the stage `at` of a `share` of its sessions.

        The hang begins at the time `since` or now, and ends at `until` or with `recover`. A session is answered after
        `delay_s` if that is given, and otherwise when the hang ends. `sender` and `recipient` are patterns with `*`
        that select the mail, and `relays` select the clients. With `keeps=False`, a server that hangs at "dot" has the
        message only once it answers. It is an error if no session ever meets the hang.
        """
        topology = self._topology
        for relay in as_names(relays):
            topology.check_link(relay, name)
        hang = Hang(at=at, share=share, sender=sender, recipient=recipient, delay_s=delay_s, keeps=keeps, until=until)
        hang.clients = {topology.relays[each].node_id for relay in as_names(relays) for each in topology.expand(relay)}
        check_hang(topology, name, hang, self.now if since is None else since)
        text = f"{name} hangs {hang}" + (f" for {', '.join(as_names(relays))}" if relays else "")
        planned = f"a session in which {text}"
        hang.on_met = partial(self._note_happened, planned)
        hang.on_caught = lambda job: self.ledger.caught.setdefault(read_name(job.envelope, job.data), (name, self.now))
        self._at_each(name, since, lambda each: self._faults.hang(each, hang), text, fails=True)
        self.failures_to_come.append(planned)
        if until < math.inf:
            self._at_each(name, until, lambda each: self._faults.end_hang(each, hang), f"{name} answers at {at} again")

    def hang_disk(self, relay: str, *, at: float | None = None) -> None:
        """Make all work on the disk of a relay wait, without an error, until `recover`."""
        self._topology.check_relay(relay)
        self._at_each(relay, at, lambda each: self._faults.hang_disk(each), f"the disk of {relay} hangs", fails=True)

    def recover(self, name: str, *, at: float | None = None) -> None:
        """End all hangs of a host or relay, including that of its disk."""
        self._at_each(name, at, lambda each: self._faults.recover(each), f"{name} recovers")

    def delay_replies(self, host: str, delay_s: float, *, at: float | None = None) -> None:
        """Change the `reply_delay_s` of a host, which is its mean time from the final dot to the reply."""
        if host not in self._topology.hosts:
            raise MeshError(f"{host!r} is no host: slow a relay down with `hang` and its delay_s")
        check_number(delay_s, "delay_s", high=1e9)
        change = partial(setattr, self._topology.hosts[host], "reply_delay_s", delay_s)
        self._at(at, change, f"{host} replies after {delay_s:g} s", fails=delay_s > 0)

    def answer(self, host: str, *replies: HostReply, at: float | None = None) -> None:
        """Set the rules by which a smart host refuses mail, replacing its earlier ones.

        With none, it accepts all mail.
        """
        if host not in self._topology.hosts:
            raise MeshError(f"{host!r} is no host: only hosts have replies")
        text = f"{host} answers {describe_replies(replies)}"
        self._at(at, lambda: self._faults.answer(host, replies), text, fails=bool(replies))

    def swallow(self, host: str, *, share: float = 1.0, at: float | None = None) -> None:
        """Make a smart host answer 250 to a share of its mail, and never deliver it. `share=0` ends that."""
        self._check_onward(host, share)
        text = f"{host} swallows {share:.0%} of its mail"
        self._at(at, lambda: self._onward.swallows.update({host: share}), text, fails=share > 0)

    def deliver_late(self, host: str, delay_s: float, *, share: float = 1.0, at: float | None = None) -> None:
        """Make a smart host deliver a share of its mail `delay_s` after its 250. A delay of 0 ends that."""
        self._check_onward(host, share)
        check_number(delay_s, "delay_s", high=1e9)
        text = f"{host} delivers {share:.0%} of its mail {delay_s:g} s late"
        self._at(at, lambda: self._onward.delays.update({host: (share, delay_s)}), text, fails=share * delay_s > 0)

    def bounce_later(
        self,
        host: str,
        reply: str,
        *,
        recipient: str = "*",
        share: float = 1.0,
        delay_s: float = 5.0,
        at: float | None = None,
    ) -> None:
        """Make a share of the mail for some recipients fail after a smart host's 250. `share=0` ends that.

        `delay_s` later, the host reports `reply` to the webhook of any relay. `*` stands for any characters.
        """
        self._check_onward(host, share)
        check_number(delay_s, "delay_s", high=1e9)
        rule = LateBounce(reply, recipient, share, delay_s)
        text = f"{host} bounces {share:.0%} of its mail to {recipient} later: {reply}"
        self._at(at, lambda: self._late.set_rule(host, rule), text, fails=share > 0)

    def _check_onward(self, host: str, share: float) -> None:
        if host not in self._topology.hosts:
            raise MeshError(f"{host!r} is no host: only hosts swallow or delay mail")
        check_number(share, "share", high=1)

    def blocklist(self, mx: str, relays: Sequence[str] = (), *, at: float | None = None) -> None:
        """Let the MX hosts `mx` refuse these relays because of their addresses, and accept all others."""
        if mx not in self._topology.mx:
            raise MeshError(f"there are no MX hosts {mx!r}; there are: {', '.join(self._topology.mx) or 'none'}")
        names = tuple(map(self._topology.check_relay, as_names(relays)))
        text = f"{mx} blocks {', '.join(names) or 'no relay'}"
        self._at(at, lambda: self._set_blocks(mx, names), text, fails=bool(names))

    def answer_events(self, status: int, *, at: float | None = None) -> None:
        """Let the endpoint for delivery events answer with this HTTP status from now on. With 200 it accepts them."""
        text = f"the endpoint answers {status}"
        self._at(at, lambda: setattr(self._endpoint, "status", status), text, fails=status != 200)

    def partition(self, one: Iterable[str], other: Iterable[str], *, at: float | None = None) -> None:
        """Cut two groups of relays and hosts off from each other, for gossip and for mail."""
        west = self._topology.check_group(one)
        east = self._topology.check_group(other)
        if both := sorted(set(west) & set(east)):
            raise MeshError(f"{', '.join(both)} cannot be on both sides of a partition")
        text = f"partition {' '.join(west)} | {' '.join(east)}"
        self._at(at, lambda: self._faults.partition(west, east), text, fails=True)

    def heal(self, *, at: float | None = None) -> None:
        """Restore the network, undoing all calls of `partition` and `block`."""
        self._at(at, lambda: self._faults.heal(), "heal")

    def block(self, here: str, there: str, *, refuse: bool = False, at: float | None = None) -> None:
        """Drop all packets of mail from a relay to one next hop, or `refuse` its connections, as a firewall does."""
        self._topology.check_link(here, there)
        self._at(at, lambda: self._faults.block(here, there, refuse=refuse), f"block {here} -> {there}", fails=True)

    def unblock(self, here: str, there: str, *, at: float | None = None) -> None:
        """Let mail pass again from the relay `here` to the next hop `there`, after `block`."""
        self._topology.check_link(here, there)
        self._at(at, lambda: self._faults.unblock(here, there), f"unblock {here} -> {there}")

    def play_faults(
        self,
        count: int = 8,
        duration_s: float = 30.0,
        *,
        kinds: Iterable[str] = (),
        only: Collection[int] | None = None,
        unhealed: int = 0,
    ) -> Self:
        """Run under `count` random faults that the seed chooses, and check the delivery guarantees.

        The faults begin within `duration_s` and overlap. When the last one has ended, the loads stop and the mesh runs
        until its queues are empty. `kinds` names the kinds of faults to use; by default the seed chooses a few. `only`
        plays just the faults with these numbers. `unhealed` further faults keep relays down or apart until 90 seconds
        after `duration_s`. Raises InvariantError, with the seed and the schedule in its notes.
        """
        check_number(count, "the number of faults", 1, 10_000)
        check_number(unhealed, "unhealed", 0, 10_000)
        check_number(duration_s, "duration_s", high=1e9, above=True)
        self.run(0)
        rng = random.Random(f"faults {self._seed} {self.now:.3f}")
        span = (self.now, self.now + duration_s)
        machines = {relay.machine: self._topology.expand(relay.machine) for relay in self.relays.values()}
        faults = draw_faults(rng, count, span, machines, list(self._topology.hosts), parse_kinds(kinds))
        faults += draw_unhealed(rng, unhealed, span, machines, count + 1)
        self.played = [fault for fault in faults if only is None or fault.number in only]
        self._reroutes.enabled = False
        self._audit.is_watching = True
        player = FaultPlayer(self._topology, self.relays, self._faults, self._audit, self._history, self._note_event)
        try:
            self._runner.run(player.play(self.played, until=span[1]))
            for task in self._clients:
                task.cancel()
            self._runner.run(player.settle(self._endpoint))
        except Exception as error:
            error.add_note(f"seed {self._seed}, with these faults:\n{describe_schedule(self.played)}")
            raise
        if not self.ledger.offered:
            raise MeshError("no mail was submitted, so the faults prove nothing: declare a load")
        return self
