"""Two relays, one of which is killed. Messages go from a client to the sender, to its peer and to the smart host.

Peers recognise a repeated transfer by its token. So the death of the sender never duplicates a message that was
answered, and the death of the receiver only if the smart host had it and the receiver had not recorded that.
"""

import enum
import shutil
import signal
from collections.abc import Mapping
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path

from gossip.pki.identity import Authority, certificate_der, node_id_of, write_new
from smtp_edge.testing.ports import find_port
from tests.faults.fork_server import ForkServer
from tests.faults.strace import Call, Point, read_calls
from tests.faults.trial import Scenario, Trial, check_promises, read_disk, submit_until_accepted, wait_for
from tests.faults.world import MESSAGES, Process, SmartHost, submit


class Role(enum.StrEnum):
    """The two relays."""

    SENDER = "sender"
    RECEIVER = "receiver"


@dataclass(frozen=True, slots=True)
class SharedFiles:
    """Files that all pairs use: the certificates of a cluster of two, and an empty queue."""

    folder: Path

    async def make(self, fork_server: ForkServer) -> None:
        """Create them."""
        at = datetime.now(UTC)
        authority = Authority.create("faults", at=at)
        (self.folder / "ca.crt").write_bytes(authority.certificate_pem)
        for role in Role:
            certificate, key = authority.issue(role.value, at=at)
            (self.folder / f"{role}.crt").write_bytes(certificate)
            write_new(self.folder / f"{role}.key", key, mode=0o600)
        relay = await Process.start(
            fork_server, self.folder / "empty" / "queue", 0, names="z", errors=self.folder / "errors"
        )
        await relay.ask("stop")
        assert await relay.wait() == 0, (self.folder / "errors").read_text()

    def prepare(self, folder: Path) -> None:
        """Copy an empty queue for each relay."""
        for role in Role:
            shutil.copytree(self.folder / "empty" / "queue", folder / role / "queue")

    def mesh(self, role: Role, port: int) -> Mapping[str, object]:
        """The settings of a relay that concern its peer."""
        words: dict[str, object] = {
            "ca": str(self.folder / "ca.crt"),
            "certificate": str(self.folder / f"{role}.crt"),
            "key": str(self.folder / f"{role}.key"),
            "port": port,
        }
        if role is Role.SENDER:
            receiver = (self.folder / f"{Role.RECEIVER}.crt").read_bytes()
            words["peer"] = node_id_of(certificate_der(receiver))
        return words


class Pair:
    """The two relays and their smart host."""

    def __init__(self, fork_server: ForkServer, folder: Path, shared: SharedFiles) -> None:
        self._fork_server, self._folder, self._shared = fork_server, folder, shared
        self.host = SmartHost()
        self.relays: dict[Role, Process] = {}
        self._port = find_port(set())
        """The receiver's port for peers. It is reserved, so that nobody takes it while the receiver is dead."""

    async def start(self, tracers: Mapping[Role, list[str]]) -> None:
        """Start the receiver, and if it serves, the sender."""
        self._shared.prepare(self._folder)
        await self.host.start()
        await self._start(Role.RECEIVER, "a", tracers.get(Role.RECEIVER, []))
        if self.relays[Role.RECEIVER].port:
            await self._start(Role.SENDER, "a", tracers.get(Role.SENDER, []))

    async def start_again(self) -> None:
        """Start dead relays again. The receiver keeps its port."""
        for role in (Role.RECEIVER, Role.SENDER):
            if role not in self.relays or not self.relays[role].alive:
                await self._start(role, "b", [])

    async def _start(self, role: Role, names: str, tracer: list[str]) -> None:
        sends = role is Role.SENDER
        self.relays[role] = await Process.start(
            self._fork_server,
            self._folder / role / "queue",
            self._port if sends else self.host,
            names=names,
            tracer=tracer,
            errors=self._folder / role / "errors",
            mesh=self._shared.mesh(role, 0 if sends else self._port),
        )

    async def send_all(self, victim: Role, replies: dict[str, str]) -> None:
        """Send the messages one after the other, then stop the victim; ends early if it is dead."""
        for message in MESSAGES:
            if not self.relays[victim].alive:
                return
            replies[message.name] = await submit(self.relays[Role.SENDER].port, message)
            if replies[message.name].startswith("2"):
                await wait_for(self.relays[victim], self.host, message.name)
        for command in ("empty", "prune"):
            for role in Role:
                if self.relays[victim].alive:
                    await self.relays[role].ask(command)
        await self.relays[victim].ask("stop")

    async def finish(self, replies: dict[str, str]) -> list[str]:
        """Submit what is missing, let both queues run empty and stop both relays. Returns what was wrong."""
        for message in MESSAGES:
            await submit_until_accepted(self.relays[Role.SENDER], message, replies)
        faults = []
        for command, answer in (("empty", "empty 0"), ("stop", "stopped")):
            for role in Role:
                found = await self.relays[role].ask(command)
                faults += [f"{role}, {command}: {found}"] if found != answer else []
        codes = {role: await self.relays[role].wait() for role in Role}
        return faults + [f"{role} ends with {code}" for role, code in codes.items() if code]

    async def end(self) -> None:
        """Kill what still runs."""
        for relay in self.relays.values():
            if relay.alive:
                relay.kill()
                await relay.wait()
        self.host.close()


async def dry_run_pair(
    fork_server: ForkServer, folder: Path, shared: SharedFiles, scenario: Scenario, role: Role
) -> list[Call]:
    """The system calls of one relay when nothing fails."""
    pair = Pair(fork_server, folder, shared)
    try:
        await pair.start({role: scenario.tracer(folder / role)})
        await pair.send_all(role, {})
        assert await pair.relays[role].wait() == 0, (folder / role / "errors").read_text()
        assert dict(pair.host.taken) == {message.name: 1 for message in MESSAGES}
    finally:
        await pair.end()
    return read_calls(folder / role / "log")


async def kill_one(
    fork_server: ForkServer, folder: Path, shared: SharedFiles, scenario: Scenario, victim: Role, point: Point
) -> Trial:
    """Kill one relay at a point and start it again, while the other one runs."""
    trial = Trial(point)
    pair = Pair(fork_server, folder, shared)
    try:
        await pair.start({victim: scenario.tracer(folder / victim, point)})
        await pair.send_all(victim, trial.replies)
        trial.hit = await pair.relays[victim].wait() == -signal.SIGKILL
        trial.answered = frozenset(name for name, reply in trial.replies.items() if reply.startswith("2"))
        trial.disk = read_disk(folder / victim / "queue", folder / victim / "copy")
        trial.taken = dict(pair.host.taken)
        await pair.start_again()
        trial.faults += await pair.finish(trial.replies)
        for role in Role:
            left = read_disk(folder / role / "queue", folder / role / "copy").files
            trial.faults += [f"{role} left behind: {name}" for name in left]
    finally:
        await pair.end()
    check_promises(trial, pair.host)
    if victim is Role.SENDER:
        trial.faults += [text for text in trial.doubled if "no answer" not in text]
    return trial
