"""Real relays under a random mix of overlapping faults: is any accepted mail lost, stuck or doubled?

    python3 deploy/run.py bench chaos [--queue QUEUE] [--workers 2] [--events] [--limits] [--mixed]
                                      [--minutes 8] [--seed N] [--rate 4]

The faults are kill, freeze, orderly stop, one-way and two-way cuts, lost replies, drain, reload, and export with
import. Disks are lost or restored from a backup only where the storage promises to survive that: with PostgreSQL at any
time, with copies once every relay has a keeper. The seed decides the mail and the faults, but not the timing.

When the faults are over, held mail is released, as an operator would do. A recipient that got 250 and has then neither
arrived nor bounced is stuck if a queue lists it, and lost if none does. The exit code is 1 if any is lost or stuck,
if one has arrived twice without a cause that the manual lists, if one that has left has no final event, if a relay logs
a bug, or if a sender got more than one message for each node beyond its limit (shares are rounded up, and a lost disk
takes its last counts along). The folder is then kept, with logs, queues, `faults.log`, and `doubled.txt`, which names
the fault and the cause of each duplicate. Needs root, for network namespaces.
"""

import argparse
import asyncio
import contextlib
import itertools
import random
import shutil
import signal
import sys
import time
from collections import Counter
from collections.abc import AsyncIterator
from dataclasses import dataclass
from pathlib import Path

from smtp_edge.simulation.faults.history import Trouble
from tests.bench.lab import testbed, traffic
from tests.bench.lab.duplicates import report_duplicates, show_time
from tests.bench.lab.testbed import DATABASE, OUTSIDE, START_MAX_S, Relay, Testbed, run_in_folder, send_signal, wait_for
from tests.bench.lab.traffic import RECIPIENT, Ledger, build_mail, submit
from tests.support.processes.cluster import LabError
from tests.support.processes.namespaces import Halves, enter
from tests.support.processes.releases import RELEASES, unpack_release
from tests.support.servers.event_endpoint import EventEndpoint
from tests.support.servers.postgresql import postgresql

WEIGHTS = {"kill": 4, "freeze": 2, "stop": 2, "cut_one_way": 2, "cut": 2, "isolate": 1, "lose_replies": 3}
WEIGHTS |= {"drain": 2, "reload": 1, "move_queue": 1}
DISK_WEIGHTS = {"lose_disk": 0.5, "restore_disk": 0.5}
WORKER_WEIGHTS, EVENT_WEIGHTS = {"kill_worker": 2}, {"refuse_events": 1}
"""Each name is a method of `Faults`."""
BETWEEN_S = 4.0
"""Mean time from one fault to the next. It is less than their mean duration, so they overlap."""
DURATION_S = (0.5, 14.0)
"""Some faults end before the others notice them, and some after a takeover."""
CALM_MAX_S = 30.0
COPIES = {"copies": 2, "auto": "auto"}
"""The value of `[queue] copies`, by that of `--queue`."""
CALM_S = 5.0
"""Time without faults before a disk with copies is lost. In it, relays notice that their keeper has gone."""
STALL_MAX_S = 120.0
"""Mail is given up when none has arrived for so long after the faults."""


@dataclass(frozen=True, slots=True)
class Fault:
    """One thing that goes wrong. Some kinds do not use `other`."""

    kind: str
    relay: Relay
    other: Relay
    duration_s: float


class Faults:
    """Plays random faults on a testbed. Each fault mends what it broke before it ends."""

    def __init__(self, bed: Testbed, queue: str, endpoint: EventEndpoint | None, rng: random.Random) -> None:
        self._bed, self._queue, self._endpoint, self._rng = bed, queue, endpoint, rng
        self._running: set[asyncio.Task[None]] = set()
        self._numbers = itertools.count(1)
        self.played: Counter[str] = Counter()
        self.overlapping = 0
        """Faults that began while another was in effect."""

    def note(self, text: str) -> None:
        """Append a line to faults.log, with the time in UTC as in the relays' logs."""
        with (self._bed.folder / "faults.log").open("a") as file:
            print(show_time(time.time()), text, file=file)

    async def play(self, seconds: float) -> None:
        """Begin faults for so long, and return when the last has ended."""
        weights = WEIGHTS | (DISK_WEIGHTS if self._queue != "default" else {})
        weights |= WORKER_WEIGHTS if len(self._bed.nodes) > len(self._bed.relays) else {}
        weights |= EVENT_WEIGHTS if self._endpoint is not None else {}
        deadline = time.monotonic() + seconds
        async with asyncio.TaskGroup() as group:
            while time.monotonic() < deadline:
                await asyncio.sleep(self._rng.expovariate(1 / BETWEEN_S))
                (kind,) = self._rng.choices(list(weights), list(weights.values()))
                relay, other = self._rng.sample(list(self._bed.relays.values()), 2)
                fault = Fault(kind, relay, other, self._rng.uniform(*DURATION_S))
                if kind in DISK_WEIGHTS and self._queue in COPIES and not await self._wait_for_two_copies():
                    self.note(f"no {kind}: a relay has no keeper")
                elif not relay.busy and not (kind == "move_queue" and other.busy):
                    self.overlapping += bool(self._running)
                    self._running.add(task := group.create_task(self._play(fault)))
                    task.add_done_callback(self._running.discard)
                    await asyncio.sleep(0)  # lets the fault mark its relay as busy

    async def _play(self, fault: Fault) -> None:
        name = f"{next(self._numbers)}: {fault.kind} {fault.relay.name} (other: {fault.other.name})"
        self.played[fault.kind] += 1
        self.note(f"{name} for {fault.duration_s:.1f} s")
        await getattr(self, fault.kind)(fault)
        self.note(f"{name} is over")

    async def _wait_for_two_copies(self) -> bool:
        await asyncio.gather(*self._running)
        await asyncio.sleep(CALM_S)
        return await wait_for(lambda: all(relay.has_keeper() for relay in self._bed.relays.values()), CALM_MAX_S)

    async def supervise(self) -> None:
        """Start each relay whose process has ended by itself, as a service manager would."""
        while True:
            await asyncio.sleep(1)
            for relay in self._bed.relays.values():
                if not relay.busy and not relay.server.alive:
                    self.note(f"{relay.name} has ended by itself")
                    self.played["ended by itself"] += 1
                    relay.spawn()

    @contextlib.asynccontextmanager
    async def _down(self, relay: Relay, *, orderly: bool) -> AsyncIterator[None]:
        """End a relay's process, and start it again afterwards."""
        relay.busy = True
        with self._bed.history.during(Trouble.STOPPED if orderly else Trouble.KILLED, relay.name):
            await asyncio.to_thread(relay.end, orderly=orderly)
            yield
            relay.spawn()
            await wait_for(lambda: not relay.server.alive or self._bed.call(relay, "GetStatus"), START_MAX_S)
        relay.busy = False

    # -- the faults ----------------------------------------------------------------------------------------------------

    async def kill(self, fault: Fault) -> None:
        async with self._down(fault.relay, orderly=False):
            await asyncio.sleep(fault.duration_s)

    async def kill_worker(self, fault: Fault) -> None:
        """Kill one worker of a relay. Its supervisor starts it again."""
        relay = fault.relay
        relay.busy = True
        with self._bed.history.during(Trouble.KILLED, relay.name):
            send_signal(relay.list_processes()[1:][-1:], signal.SIGKILL)
            await asyncio.sleep(fault.duration_s)
            await wait_for(lambda: self._bed.call(relay, "GetStatus"), START_MAX_S)
        relay.busy = False

    async def refuse_events(self, fault: Fault) -> None:
        assert self._endpoint is not None
        self._endpoint.answer = lambda _event: 503
        await asyncio.sleep(fault.duration_s)
        self._endpoint.answer = lambda _event: 204

    async def stop(self, fault: Fault) -> None:
        """Stop a relay, and take the backup that `restore_disk` uses."""
        folder = fault.relay.folder
        async with self._down(fault.relay, orderly=True):
            shutil.rmtree(folder / "backup", ignore_errors=True)
            shutil.copytree(folder / "data", folder / "backup")
            await asyncio.sleep(fault.duration_s)

    async def freeze(self, fault: Fault) -> None:
        relay, processes = fault.relay, fault.relay.list_processes()
        relay.busy = True
        with self._bed.history.during(Trouble.FROZEN, relay.name):
            send_signal(processes, signal.SIGSTOP)
            await asyncio.sleep(fault.duration_s)
            send_signal(processes, signal.SIGCONT)
        relay.busy = False

    async def cut_one_way(self, fault: Fault) -> None:
        with self._bed.cut([(fault.relay.name, fault.other.name)]):
            await asyncio.sleep(fault.duration_s)

    async def cut(self, fault: Fault) -> None:
        with self._bed.cut([(fault.relay.name, fault.other.name), (fault.other.name, fault.relay.name)]):
            await asyncio.sleep(fault.duration_s)

    async def isolate(self, fault: Fault) -> None:
        """Cut a relay from the other relays and the database, but not from its clients and smart hosts."""
        name = fault.relay.name
        others = {*self._bed.relays, DATABASE} - {name}
        with self._bed.cut([pair for other in others for pair in ((name, other), (other, name))]):
            await asyncio.sleep(fault.duration_s)

    async def lose_replies(self, fault: Fault) -> None:
        """Break a connection to a relay's mesh port in place of its next reply, once a second."""
        with self._bed.history.during(Trouble.RESETS, fault.relay.name):
            for _ in range(int(fault.duration_s) + 1):
                fault.relay.replies_to_lose = 1
                await asyncio.sleep(1)
        fault.relay.replies_to_lose = 0

    async def drain(self, fault: Fault) -> None:
        await asyncio.to_thread(self._bed.call, fault.relay, "DrainNode")
        await asyncio.sleep(fault.duration_s)
        await wait_for(lambda: self._bed.call(fault.relay, "UndrainNode"), START_MAX_S)

    async def reload(self, fault: Fault) -> None:
        fault.relay.configure(retry_max_s=5 + int(fault.duration_s))
        await asyncio.to_thread(self._bed.call, fault.relay, "Reload")

    async def move_queue(self, fault: Fault) -> None:
        """Export the mail of a relay's last worker and import it at another relay, as docs/operations.md describes."""
        source, target = fault.relay, fault.other
        if target.release and not source.release:  # no release promises to read the files of a later one
            source, target = target, source
        file = self._bed.folder / f"export-{self.played['move_queue']}"
        source.busy = target.busy = True
        copies = source.queue.get("copies", 1)
        if copies != 1:  # `queue export` asks for this first
            async with self._down(source, orderly=True):
                source.configure(copies=1)
        async with self._down(source, orderly=True):
            exported = await source.run("queue", "export", "--worker", str(len(source.nodes)), file)
            self.note(f"{source.name}: {exported.stdout}{exported.stderr}".strip())
            source.configure(copies=copies)
        if not file.exists():
            target.busy = False
            return
        async with self._down(target, orderly=True):
            imported = await target.run("queue", "import", file)
            self.note(f"{target.name}: {imported.stdout}{imported.stderr}".strip())
            if imported.returncode and not exported.returncode:
                raise LabError(f"{target.name} cannot import {file}: {imported.stderr}")

    async def lose_disk(self, fault: Fault) -> None:
        async with self._down(fault.relay, orderly=False):
            self._bed.history.add(Trouble.NEW_DISK, fault.relay.name)
            shutil.rmtree(fault.relay.folder / "data")
            (fault.relay.folder / "data").mkdir(mode=0o700)
            await asyncio.sleep(fault.duration_s)

    async def restore_disk(self, fault: Fault) -> None:
        folder = fault.relay.folder
        async with self._down(fault.relay, orderly=False):
            self._bed.history.add(Trouble.NEW_DISK, fault.relay.name)
            shutil.rmtree(folder / "data")
            shutil.copytree(folder / "backup", folder / "data")
            await asyncio.sleep(fault.duration_s)
        await asyncio.to_thread(self._bed.call, fault.relay, "UndrainNode")  # the backup may be from a drain


async def send_mail(bed: Testbed, ledger: Ledger, options: argparse.Namespace, done: asyncio.Event) -> None:
    """Submit messages to random relays until `done` is set, and wait for the last replies."""
    rng = random.Random(options.seed)
    async with asyncio.TaskGroup() as group:
        for number in itertools.takewhile(lambda _: not done.is_set(), itertools.count()):
            host = bed.net.host(rng.choice(list(bed.relays)))
            sender = traffic.BULK if options.limits and rng.random() < traffic.BULK_SHARE else traffic.SENDER
            group.create_task(submit(ledger, host, testbed.SMTP_PORT, sender, *build_mail(number, rng)))
            await asyncio.sleep(rng.expovariate(options.rate))


async def list_queued(bed: Testbed, *options: str) -> set[str]:
    """Return the recipients that `smtpmesh queue` lists on any relay."""
    found = await asyncio.gather(
        *(relay.run("queue", "--json", "--limit", "10000", *options) for relay in bed.relays.values())
    )
    if failed := [listed.stderr for listed in found if listed.returncode]:
        raise LabError(f"`smtpmesh queue` failed, so the ledger cannot tell lost mail from stuck mail: {failed[0]}")
    return {recipient for listed in found for recipient in RECIPIENT.findall(listed.stdout)}


def find_unreported(ledger: Ledger, endpoint: EventEndpoint | None) -> set[str]:
    """Return the accepted recipients that have arrived or bounced, but have no final delivery event."""
    if endpoint is None:
        return set()
    final = {event["data"]["recipient"] for event in endpoint.events[:] if event["type"] in ("relayed", "failed")}
    return ledger.accepted.keys() - ledger.find_missing() - final


async def settle(bed: Testbed, ledger: Ledger, endpoint: EventEndpoint | None) -> None:
    """Release held mail, and wait while missing mail or events arrive."""

    def find_awaited() -> tuple[set[str], set[str]]:
        return ledger.find_missing(), find_unreported(ledger, endpoint)

    progress_at = time.monotonic()
    while any(awaited := find_awaited()) and time.monotonic() - progress_at < STALL_MAX_S:
        if await wait_for(lambda: find_awaited() != awaited, 20):
            progress_at = time.monotonic()
        elif (held := await list_queued(bed, "--state", "held")) & awaited[0] or awaited[1]:
            ledger.released = dict.fromkeys(held, time.time()) | ledger.released
            await asyncio.gather(*(relay.run("queue", "release", "--all") for relay in bed.relays.values()))
    await wait_for(lambda: all(bed.calls.waiting(node) == 0 for node in bed.nodes), 20)  # for late duplicates


async def prepare(bed: Testbed, database_port: int, endpoint: EventEndpoint | None) -> None:
    """Give the relays their ways to the database and to the endpoint, and a first backup."""
    if database_port:
        await bed.forward(DATABASE, testbed.DATABASE_PORT, ("127.0.0.1", database_port))
    for name, relay in bed.relays.items():
        if endpoint is not None:
            await bed.forward(name, endpoint.port, ("127.0.0.1", endpoint.port), loopback=True)
        shutil.copytree(relay.folder / "data", relay.folder / "backup")


async def run(bed: Testbed, options: argparse.Namespace, database_port: int, endpoint: EventEndpoint | None) -> bool:
    """Play one run and print its ledger. Return True if it has passed."""
    ledger, done = Ledger(), asyncio.Event()
    faults = Faults(bed, options.queue, endpoint, random.Random(f"faults {options.seed}"))
    with contextlib.closing(bed):
        await prepare(bed, database_port, endpoint)
        host = await bed.start(ledger)
        async with asyncio.TaskGroup() as group:
            supervisor = group.create_task(faults.supervise())
            mail = group.create_task(send_mail(bed, ledger, options, done))
            await faults.play(options.minutes * 60)
            done.set()
            await mail
            host.defer_s = 0
            await settle(bed, ledger, endpoint)
            queued = await list_queued(bed)
            supervisor.cancel()
        stuck, lost = ledger.find_missing() & queued, ledger.find_missing() - queued
        unreported = find_unreported(ledger, endpoint)
        for relay in bed.relays.values() if queued or lost or unreported else ():
            print((await relay.run("health")).stdout.partition(" | ")[0].strip())
    kinds = ", ".join(f"{kind} {count}" for kind, count in faults.played.most_common())
    print(f"faults: {kinds}; {faults.overlapping} began during another")
    print(
        f"bounced {len(ledger.bounced)}, held and released {len(ledger.released)}, changed {ledger.changed},"
        f" refused but delivered {len(ledger.refused & ledger.arrived.keys())},"
        f" second copies left in a queue {len(queued & ledger.arrived.keys())}"
    )
    if endpoint is not None:
        print(f"events {len(endpoint.events)}, recipients without a final event {len(unreported)}")
    if bugs := bed.list_bugs():
        print(f"bugs in the logs: {dict(bugs)}")
    peak, doubled = ledger.find_bulk_peak(), ledger.find_doubled()
    if options.limits:
        print(
            f"under a limit of {traffic.BULK_PER_MINUTE} a minute: accepted {len(ledger.bulk)}, at most {peak} in one"
        )
    unexplained = report_duplicates(bed, ledger)
    print(
        f"accepted {len(ledger.accepted)}, lost {len(lost)}, stuck {len(stuck)},"
        f" doubled {len(doubled)}, of them without a cause {len(unexplained)}"
    )
    for title, recipients in {"lost": lost, "stuck": stuck, "unreported": unreported}.items():
        (bed.folder / f"{title}.txt").write_text("".join(f"{recipient}\n" for recipient in sorted(recipients)))
    if not ledger.accepted:
        raise LabError("no mail was accepted")
    return not (lost or stuck or unexplained or unreported or bugs or peak > traffic.BULK_PER_MINUTE + len(bed.nodes))


def set_up_and_run(folder: Path, options: argparse.Namespace) -> bool:
    """Make the network, the database and the relays, and call `run`."""
    names = [f"relay-{letter}" for letter in "abcde"[: options.relays]]
    releases: dict[str, Path | None] = dict.fromkeys(names)
    if options.mixed:
        if (release := unpack_release(RELEASES[-1])) is None:
            raise LabError(f"this checkout does not have the commit {RELEASES[-1]}")
        releases |= dict.fromkeys(old := random.Random(options.seed).sample(names, len(names) // 2), release)
        print(f"{RELEASES[-1]} runs on {', '.join(old)}")
    with Halves([*names, OUTSIDE, DATABASE]) as net, contextlib.ExitStack() as stack:
        enter(net.space(OUTSIDE))
        queue: dict[str, object] = {"copies": COPIES[options.queue]} if options.queue in COPIES else {}
        database_port = 0
        if options.queue == "postgres":
            database = stack.enter_context(postgresql())
            database_port, password = database.port, shutil.copy(database.password_file, folder)
            url = f"postgresql://mesh@{net.host(DATABASE)}:{testbed.DATABASE_PORT}/postgres?sslmode=prefer"
            queue = {"store": url, "store_password_file": password}
        sections, endpoint = traffic.LIMITS if options.limits else "", None
        if options.events:
            endpoint = EventEndpoint(folder)
            endpoint.start()
            stack.callback(endpoint.stop)
            sections += endpoint.settings
        bed = Testbed(folder, net, releases, queue, workers=options.workers, sections=sections)
        return asyncio.run(run(bed, options, database_port, endpoint))


def main() -> int:
    """Run the benchmark and return the exit code."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--queue", choices=("default", "copies", "auto", "postgres"), default="default")
    parser.add_argument("--workers", type=int, choices=(1, 2, 3), default=1, help="processes of each relay")
    parser.add_argument("--events", action="store_true", help="check that each recipient gets a final delivery event")
    parser.add_argument("--limits", action="store_true", help="count all mail, and let one sender exceed its limit")
    parser.add_argument("--mixed", action="store_true", help=f"some relays run release {RELEASES[-1]}")
    parser.add_argument("--minutes", type=float, default=8.0, help="time during which faults begin")
    parser.add_argument("--seed", type=int, default=random.randrange(2**32))
    parser.add_argument("--rate", type=float, default=4.0, help="messages a second")
    parser.add_argument("--relays", type=int, choices=(3, 4, 5), default=3)
    parser.add_argument("--keep", action="store_true", help="keep the folder also if the run passes")
    return run_in_folder("chaos", parser.parse_args(), set_up_and_run)


if __name__ == "__main__":
    sys.exit(main())
