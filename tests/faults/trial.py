"""Kills a relay at a system call, or lets the call fail, starts it again and checks what must hold.

never a false 250       what was answered 250 arrives, or a report of it does
nothing lost            what was not answered is sent again by its client, and arrives
a clean start           the next start needs no operator, finds no damage and leaves nothing behind
duplicates              only if an answer was lost: the client's, or the smart host's before it was recorded"""

import asyncio
import shutil
import signal
import sqlite3
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from tests.faults.fork_server import ForkServer
from tests.faults.relay_process import EXIT_CANNOT_START
from tests.faults.strace import (
    FILE_CALLS,
    NETWORK_CALLS,
    READ_CALLS,
    Call,
    Point,
    build_command,
    read_calls,
)
from tests.faults.world import AGAIN_S, MESSAGES, TRIES_MAX, Message, Process, SmartHost, submit

NAMES = ("a", "b")
"""Prefixes of spool files, before and after the restart."""
SPOOL_FILES_MAX = 8
AT_ONCE = 2
"""Trials at a time; they mostly wait."""
FAILING_S = 1.0
"""How long a relay with a dead disk may try."""
FINAL = frozenset({"relayed", "failed", "expired"})


@dataclass(slots=True)
class Disk:
    """What a relay left on disk, read from a copy."""

    files: frozenset[str] = frozenset()
    """Names of spool files: `incoming/NAME`, `NAME`."""
    states: dict[str, set[str]] = field(default_factory=dict)
    """Message's name, or `report` and its name -> states of its deliveries."""

    def is_settled(self, name: str) -> bool:
        """True if the message was stored, and none of its deliveries can be sent again."""
        found = self.states.get(name, set()) | self.states.get(f"report {name}", set())
        return bool(found) and found <= FINAL


@dataclass(slots=True)
class Trial:
    """The course and result of one trial."""

    point: Point | None
    hit: bool = False
    replies: dict[str, str] = field(default_factory=dict)
    answered: frozenset[str] = frozenset()
    """Messages that the relay answered 250 before it was killed."""
    taken: dict[str, int] = field(default_factory=dict)
    """Message's name -> copies that the smart host had by then."""
    refusals: list[str] = field(default_factory=list)
    """Replies to clients before the final 2yz."""
    disk: Disk = field(default_factory=Disk)
    doubled: list[str] = field(default_factory=list)
    """Messages that arrived more than once, with the reason why that is allowed."""
    faults: list[str] = field(default_factory=list)
    """Violations."""


def traced_paths(queue: Path) -> list[Path]:
    """Everything that a relay changes in its queue directory."""
    spool = queue / "spool"
    files = [
        spool / name / f"{prefix}{n}"
        for name in ("", "incoming")
        for prefix in NAMES
        for n in range(1, SPOOL_FILES_MAX + 1)
    ]
    database = [queue / f"queue.db{suffix}" for suffix in ("", "-wal", "-journal")]
    return [queue.parent, queue, queue / "lock", *database, spool, spool / "incoming", *files]


@dataclass(frozen=True, slots=True)
class Scenario:
    """What a relay does, and which of its system calls are traced."""

    name: str
    calls: tuple[str, ...]
    messages: tuple[Message, ...] = MESSAGES
    cut_through: bool = False
    fresh: bool = False
    """Begins without a queue directory; else with an empty queue, whose opening writes nothing."""

    def tracer(self, folder: Path, point: Point | None = None, error: str = "", *, lasting: bool = False) -> list[str]:
        """The command line of strace."""
        paths = [] if set(NETWORK_CALLS) & set(self.calls) else traced_paths(folder / "queue")  # sockets have none
        return build_command(folder / "log", self.calls, paths, point=point, error=error, lasting=lasting)


FIRST_START = Scenario("first start", FILE_CALLS, (), fresh=True)
FILES = Scenario("files", FILE_CALLS)
READS = Scenario("reads", READ_CALLS)
NETWORK = Scenario("network", NETWORK_CALLS)
PASSING = Scenario("passing", (*FILE_CALLS, *NETWORK_CALLS), cut_through=True)
SCENARIOS = (FIRST_START, FILES, NETWORK, PASSING)


async def dry_run(fork_server: ForkServer, folder: Path, scenario: Scenario) -> list[Call]:
    """The system calls of a scenario when nothing fails."""
    host = SmartHost()
    await host.start()
    try:
        relay = await begin(fork_server, folder, host, scenario, scenario.tracer(folder))
        await send_all(relay, host, scenario.messages, {})
        assert await relay.wait() == 0, (folder / "errors").read_text()
    finally:
        host.close()
    return read_calls(folder / "log")


async def begin(
    fork_server: ForkServer, folder: Path, host: SmartHost, scenario: Scenario, tracer: list[str]
) -> Process:
    """Start the relay that will be killed."""
    if not scenario.fresh:
        await make_queue(fork_server, folder, host)
    queue, errors = folder / "queue", folder / "errors"
    return await Process.start(
        fork_server, queue, host, names="a", tracer=tracer, errors=errors, cut_through=scenario.cut_through
    )


async def make_queue(fork_server: ForkServer, folder: Path, host: SmartHost) -> None:
    """Copy an empty queue that a relay has created."""
    template = folder.parent / "template" / "queue"
    if not template.exists():
        relay = await Process.start(fork_server, template, host, names="z", errors=folder / "errors")
        await relay.ask("stop")
        assert await relay.wait() == 0, (folder / "errors").read_text()
    shutil.copytree(template, folder / "queue")


async def send_all(relay: Process, host: SmartHost, messages: Sequence[Message], replies: dict[str, str]) -> None:
    """Send the messages one after the other, then stop the relay, unless it dies before."""
    for message in messages:
        replies[message.name] = await submit(relay.port, message) if relay.port else ""
        if replies[message.name].startswith("2"):
            await wait_for(relay, host, message.name)
    for command in ("empty", "prune", "stop"):
        await relay.ask(command)


async def wait_for(relay: Process, host: SmartHost, name: str, timeout_s: float | None = None) -> None:
    """Wait until the message has arrived, the relay is dead, or the time is up."""
    waits = [asyncio.ensure_future(host.wait_for(name)), asyncio.ensure_future(relay.wait())]
    await asyncio.wait(waits, timeout=timeout_s, return_when=asyncio.FIRST_COMPLETED)
    for wait in waits:
        wait.cancel()
    await asyncio.gather(*waits, return_exceptions=True)


async def kill_at(fork_server: ForkServer, folder: Path, scenario: Scenario, point: Point) -> Trial:
    """Kill a relay at a point and start it again."""
    trial = Trial(point)
    host = SmartHost()
    await host.start()
    try:
        relay = await begin(fork_server, folder, host, scenario, scenario.tracer(folder, point))
        await send_all(relay, host, scenario.messages, trial.replies)
        trial.hit = await relay.wait() == -signal.SIGKILL
        await find_consequences(fork_server, folder, host, trial)
    finally:
        host.close()
    return trial


async def fail_at(fork_server: ForkServer, folder: Path, scenario: Scenario, point: Point, error: str) -> Trial:
    """Let one call fail, then restart the relay."""
    trial = Trial(point)
    host = SmartHost()
    await host.start()
    try:
        relay = await begin(fork_server, folder, host, scenario, scenario.tracer(folder, point, error))
        if relay.port:
            for message in scenario.messages:
                await submit_until_accepted(relay, message, trial.replies, trial.refusals)
            for command in ("empty", "prune", "stop"):
                if not await relay.ask(command):
                    trial.faults.append(f"no answer to {command}")
        code = await relay.wait()
        if code != (0 if relay.port else EXIT_CANNOT_START):
            trial.faults.append(f"ends with {code}: {(folder / 'errors').read_text()[-800:]}")
        trial.hit = any(call.injected for call in read_calls(folder / "log"))
        await find_consequences(fork_server, folder, host, trial)
    finally:
        host.close()
    return trial


async def fail_for_good(fork_server: ForkServer, folder: Path, scenario: Scenario, point: Point, error: str) -> Trial:
    """Let all calls of a name fail from a point on, then kill and restart the relay."""
    trial = Trial(point)
    host = SmartHost()
    await host.start()
    try:
        relay = await begin(fork_server, folder, host, scenario, scenario.tracer(folder, point, error, lasting=True))
        for message in scenario.messages if relay.port else ():
            await submit_until_accepted(relay, message, trial.replies, trial.refusals, tries_max=2)
            if trial.replies[message.name].startswith("2"):
                await wait_for(relay, host, message.name, FAILING_S)
        for command in ("empty", "prune"):
            await relay.ask(command, FAILING_S)
        relay.kill()
        await relay.wait()
        trial.hit = any(call.injected for call in read_calls(folder / "log"))
        await find_consequences(fork_server, folder, host, trial)
    finally:
        host.close()
    return trial


async def find_consequences(fork_server: ForkServer, folder: Path, host: SmartHost, trial: Trial) -> None:
    """Read what the relay left, restart it and check the promises."""
    trial.answered = frozenset(name for name, reply in trial.replies.items() if reply.startswith("2"))
    trial.disk = read_disk(folder / "queue", folder / "copy")
    trial.taken = dict(host.taken)
    await recover(fork_server, folder, host, trial)
    check_promises(trial, host)


async def recover(fork_server: ForkServer, folder: Path, host: SmartHost, trial: Trial) -> None:
    """Restart on a good disk; clients send again what was not answered, and the queue runs empty."""
    relay = await Process.start(fork_server, folder / "queue", host, names="b", errors=folder / "errors")
    try:
        if not relay.port:
            trial.faults.append(f"does not start: {(folder / 'errors').read_text()}")
            return
        for message in MESSAGES:
            await submit_until_accepted(relay, message, trial.replies)
        answer = await relay.ask("empty")
        if answer != "empty 0":
            trial.faults.append(f"damaged: {answer}")
        await relay.ask("stop")
        if await relay.wait():
            trial.faults.append("does not stop")
    finally:
        relay.kill()
    trial.faults += [f"left behind: {name}" for name in read_disk(folder / "queue", folder / "copy").files]
    with sqlite3.connect(folder / "queue" / "queue.db") as connection:
        if connection.execute("PRAGMA integrity_check").fetchall() != [("ok",)]:
            trial.faults.append("the database is damaged")
    connection.close()


async def submit_until_accepted(
    relay: Process,
    message: Message,
    replies: dict[str, str],
    refusals: list[str] | None = None,
    *,
    tries_max: int = TRIES_MAX,
) -> None:
    """Submit a message again and again, as clients do, until the reply is 2yz."""
    for _ in range(tries_max):
        if replies.get(message.name, "").startswith("2"):
            return
        reply = replies[message.name] = await submit(relay.port, message)
        if not reply.startswith("2"):
            if refusals is not None:
                refusals.append(reply)
            await asyncio.sleep(AGAIN_S)


def check_promises(trial: Trial, host: SmartHost) -> None:
    """Add what violates the promises to `faults`, and allowed duplicates to `doubled`."""
    trial.faults += [f"{name} arrived damaged" for name in host.damaged]
    for message in MESSAGES:
        name, copies = message.name, host.taken[message.name]
        if not copies:
            trial.faults.append(f"{name} is lost")
        if copies <= 1:
            continue
        if name not in trial.answered:
            trial.doubled.append(f"{name}: the client had no answer")
        elif trial.taken.get(name) and not trial.disk.is_settled(name):
            trial.doubled.append(f"{name}: the smart host's answer was not recorded")
        else:
            trial.faults.append(f"{name} arrived {copies} times")


def read_disk(queue: Path, copy: Path) -> Disk:
    """Read a copy, because opening the database would recover it before the next start does."""
    shutil.rmtree(copy, ignore_errors=True)
    if not queue.exists():
        return Disk()
    shutil.copytree(queue, copy)
    spool = copy / "spool"
    disk = Disk(frozenset(str(file.relative_to(spool)) for file in spool.rglob("*") if file.is_file()))
    if not (copy / "queue.db").exists():
        return disk
    connection = sqlite3.connect(copy / "queue.db")
    try:
        rows = connection.execute(
            "SELECT json_extract(e.document, '$.recipients[0][0]'), json_extract(e.document, '$.client'), d.state,"
            " e.origin FROM delivery d JOIN entry e USING (queue_id)"
        ).fetchall()
    except sqlite3.OperationalError as error:
        if "no such table" not in str(error):
            raise
        rows = []
    finally:
        connection.close()
    for recipient, client, state, _ in rows:
        name = recipient.partition("@")[0]
        name = "report refused" if client.startswith("report on") else name
        disk.states.setdefault(name, set()).add(state)
    return disk


Injection = Callable[[ForkServer, Path, Scenario, Point], Awaitable[Trial]]
"""Runs a trial with a fault at a point."""


async def run_trials(
    fork_server: ForkServer, folder: Path, scenario: Scenario, points: Sequence[Point], inject: Injection
) -> list[Trial]:
    """A trial for each point, each in a folder of its own, `AT_ONCE` at a time."""
    free = asyncio.Semaphore(AT_ONCE)

    async def run_one(number: int, point: Point) -> Trial:
        async with free:
            own = folder / f"{number}"
            own.mkdir()
            trial = await inject(fork_server, own, scenario, point)
            if not trial.faults:
                shutil.rmtree(own)
            return trial

    first = [await run_one(0, points[0])] if points else []  # makes what the others copy
    return first + await asyncio.gather(*(run_one(number, point) for number, point in enumerate(points[1:], 1)))
