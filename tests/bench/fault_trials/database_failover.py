"""Three real relays under load, while their PostgreSQL fails over again and again: is mail lost, stuck or doubled?

    python3 deploy/run.py bench database_failover [--asynchronous] [--pooler] [--failovers 20] [--seed N] [--rate 8]
                                                  [--primary kill ...] [--standby ...] [--former ...] [--relays ...]

The seed decides the mail, which relays use cut-through, and four things about each failover:

    --primary   It is killed, stopped in an orderly way, frozen, or cut off from the relays.
    --standby   It is current, or has been lagging or away for some seconds.
    --former    The former primary becomes the standby at once, or first returns writable while the relays reconnect.
    --relays    They all run, one is killed with the primary, or they are cut off from each other meanwhile.

As under Patroni, the new primary waits for no standby until it has one. The exit code is 1 if a bar is missed, and the
folder with the logs is then kept. With `--asynchronous`, mail may be lost only if a relay accepted it within a span
whose commits that relay has reported as lost, in its log and in a finding. Duplicates are traced as in `bench chaos`.
Needs root, for network namespaces.
"""

import argparse
import asyncio
import contextlib
import itertools
import random
import signal
import sys
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from router.decision import OutcomeKind
from smtp_edge.base.monitoring.causes import Cause
from smtp_edge.simulation.faults.history import Trouble
from smtp_edge.testing.process import ChildProcess
from tests.bench.lab.bars import Row, bar, exit_code, show
from tests.bench.lab.duplicates import report_duplicates, show_time
from tests.bench.lab.figures import spread
from tests.bench.lab.testbed import DATABASE, OUTSIDE, SMTP_PORT, Relay, Testbed, run_in_folder, wait_for
from tests.bench.lab.traffic import DOMAINS, SENDER, Ledger, build_mail, submit
from tests.support.processes import forked
from tests.support.processes.cluster import LabError
from tests.support.processes.namespaces import Halves, enter
from tests.support.processes.scene import wait_until
from tests.support.servers.pgbouncer import pgbouncer
from tests.support.servers.postgresql import PostgreSQL, postgresql

CHOICES = {
    "primary": ("kill", "stop", "kill", "freeze", "cut"),
    "standby": ("current", "lagging", "away"),
    "former": ("standby", "writable"),
    "relays": ("running", "running", "kill", "apart"),
}
RELAYS = ("relay-a", "relay-b", "relay-c")
SERVERS = {5433: "db1", 5434: "db2"}
"""The port of each server, and the member of the network that has its address."""
LIMIT_S = 60.0
"""The time in which relays must take mail again after a promotion, and in which they must then deliver older mail."""
DEFER_S = 15.0
"""The smart host defers some recipients for so long, so that each failover meets mail that waits."""
DRAIN_S = 0.5
"""The time in which a server that returns carries out the statements that were sent before it went away."""


@dataclass(frozen=True, slots=True)
class Failover:
    """One value of each of the `CHOICES`, the relay that may be killed, and the durations."""

    primary: str
    standby: str
    former: str
    relays: str
    victim: str
    lag_s: float
    promotion_s: float
    """The time from the end of the primary to the order to promote the standby."""


class Servers(contextlib.ExitStack):
    """A primary and its standby in this process's namespace, each with an address of its own for the relays."""

    def __init__(self, *, is_synchronous: bool) -> None:
        super().__init__()
        self._is_synchronous = is_synchronous
        self._lives = {port: self.enter_context(contextlib.ExitStack()) for port in SERVERS}

    def start(self) -> None:
        first, second = SERVERS
        self.primary = self._lives[first].enter_context(postgresql(port=first))
        with (self.primary.folder / "data" / "pg_hba.conf").open("a") as file:
            file.write("host all all samenet scram-sha-256\n")
        configure(self.primary, listen_addresses="*", autovacuum="off")  # its work would count as writes
        stop(self.primary)
        self.primary.start()
        self.build_standby(second)

    def start_poolers(self) -> dict[int, int]:
        """Start a PgBouncer before each server, which outlives its failures. Return their ports by the servers'."""
        size = 6 * len(RELAYS)
        return {
            server.port: self.enter_context(pgbouncer(server, "session", size, more="listen_addr = *\n"))
            for server in (self.primary, self.standby)
        }

    def build_standby(self, port: int) -> None:
        """Replace the server on this port with a new standby, and wait until that has all commits."""
        self._lives[port].close()
        self.standby = self._lives[port].enter_context(postgresql(self.primary, port))
        if self._is_synchronous:
            self.primary.demand_standby()
        ((written,),) = self.primary.query("SELECT pg_current_wal_flush_lsn()")
        has_all = f"SELECT 1 FROM pg_stat_replication WHERE flush_lsn >= '{written}'"
        wait_until(lambda: self.primary.query(has_all), LIMIT_S, "the standby catches up")

    def promote(self) -> None:
        """Make the standby the primary. `standby` is then the former primary."""
        if self.standby.process.poll() is not None:
            self.standby.start()
        configure(self.standby, synchronous_standby_names="")
        if self.standby.query("SELECT pg_promote()") != [("t",)]:
            raise LabError("the standby was not promoted")
        self.primary, self.standby = self.standby, self.primary


@dataclass(slots=True)
class Trial:
    """Plays failovers, and records what the relays do wrong meanwhile."""

    bed: Testbed
    servers: Servers
    ledger: Ledger = field(default_factory=Ledger)
    numbers: Iterator[int] = field(default_factory=itertools.count)
    pauses_s: list[float] = field(default_factory=list)
    """For each promotion, the time until all running relays had stored mail again."""
    closed: set[str] = field(default_factory=set)
    """The relays that have stored no mail within `LIMIT_S`."""
    stuck: set[str] = field(default_factory=set)
    former_writes: int = 0
    false_deaths: int = 0

    async def send_mail(self, rate: float, rng: random.Random, done: asyncio.Event) -> None:
        """Submit messages to random relays until `done` is set, and wait for the last replies."""
        async with asyncio.TaskGroup() as group:
            while not done.is_set():
                group.create_task(self._submit(rng.choice(RELAYS), *build_mail(next(self.numbers), rng)))
                await asyncio.sleep(rng.expovariate(rate))

    async def play(self, failover: Failover) -> None:
        """Fail over, and return when there is a standby again and the mail from before has left."""
        servers, victim, former = self.servers, self.bed.relays[failover.victim], self.servers.primary
        began = time.time()
        with contextlib.ExitStack() as outage, contextlib.ExitStack() as absence:
            with self._without_database(), contextlib.ExitStack() as partition:
                await self._break_standby(failover)
                if failover.relays == "apart":
                    partition.enter_context(self.bed.cut(list(itertools.permutations(RELAYS, 2))))
                await self._break_primary(failover.primary, outage)
                older = {it for it in self.ledger.accepted if it.startswith("now-")}
                if failover.relays == "kill":
                    absence.enter_context(self.bed.history.during(Trouble.KILLED, victim.name))
                    await asyncio.to_thread(victim.end)
                    absence.callback(victim.spawn)
                await asyncio.sleep(failover.promotion_s)
                await asyncio.to_thread(servers.promote)
                promoted_at = time.time()
                if failover.former == "standby":
                    absence.close()
                await self._wait_for_service()
                self.pauses_s.append(time.time() - promoted_at)
            if failover.primary in ("kill", "stop"):  # otherwise the relays reconnect many seconds apart
                self._count_false_deaths(began, victim if failover.relays == "kill" else None)
            if failover.former == "writable":
                await asyncio.to_thread(outage.close)
                await self._tempt(former, absence)
            await asyncio.to_thread(servers.build_standby, former.port)
        await wait_for(lambda: (queued := self.list_queued()) is not None and not queued & older, LIMIT_S)
        self.stuck |= (self.list_queued() or set()) & older

    async def _break_standby(self, failover: Failover) -> None:
        match failover.standby:
            case "lagging":
                await asyncio.to_thread(configure, self.servers.standby, primary_conninfo="")
            case "away":
                await asyncio.to_thread(self.servers.standby.kill)
            case _:
                return
        await asyncio.sleep(failover.lag_s)

    async def _break_primary(self, how: str, outage: contextlib.ExitStack) -> None:
        """Take the primary away from the relays. A freeze or a cut lasts until `outage` is closed."""
        primary = self.servers.primary
        match how:
            case "kill":
                await asyncio.to_thread(primary.kill)
            case "stop":
                await asyncio.to_thread(stop, primary)
            case "freeze":
                primary.pause()
                outage.callback(primary.resume)
            case "cut":
                outage.enter_context(self.bed.cut([(relay, SERVERS[primary.port]) for relay in RELAYS]))

    async def _tempt(self, former: PostgreSQL, absence: contextlib.ExitStack) -> None:
        """Let all relays connect anew while the former primary is writable, and count their transactions there."""
        if former.process.poll() is not None:
            await asyncio.to_thread(former.start)
        await asyncio.sleep(DRAIN_S)
        before = await asyncio.to_thread(take_transaction_id, former)
        with self._without_database():
            sessions = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE application_name ~ '^smtpmesh'"
            await asyncio.to_thread(self.servers.primary.query, sessions)
            absence.close()
            await self._wait_for_service()
        self.former_writes += await asyncio.to_thread(take_transaction_id, former) - before - 1

    @contextlib.contextmanager
    def _without_database(self) -> Iterator[None]:
        with contextlib.ExitStack() as spells:
            for relay in RELAYS:
                spells.enter_context(self.bed.history.during(Trouble.CUT, relay, DATABASE))
            yield

    async def _wait_for_service(self) -> None:
        """Wait until each running relay has accepted a message that it has to store."""

        async def probe(relay: str) -> None:
            deadline = time.monotonic() + LIMIT_S
            while time.monotonic() < deadline:
                number = next(self.numbers)
                recipient = f"late-{number}-0@{DOMAINS[0]}"
                await self._submit(relay, [recipient], build_mail(number, random.Random(number))[1])
                if recipient in self.ledger.accepted:
                    return
                await asyncio.sleep(0.2)
            self.closed.add(relay)

        await asyncio.gather(*(probe(name) for name, relay in self.bed.relays.items() if relay.server.alive))

    async def _submit(self, relay: str, recipients: list[str], content: bytes) -> None:
        await submit(self.ledger, self.bed.net.host(relay), SMTP_PORT, SENDER, recipients, content)

    def _count_false_deaths(self, since: float, victim: Relay | None) -> None:
        lines = (line for relay in self.bed.relays.values() for line in relay.list_events("queue.relay_dead"))
        self.false_deaths += sum(it["at"] > since and not (victim and it["relay"] == victim.name) for it in lines)

    def list_queued(self) -> set[str] | None:
        """Return the recipients that the relays list as waiting, or None if one does not answer. This blocks."""
        answers = [self.bed.calls.call(relay, "GetQueue", limit=10_000) for relay in RELAYS]
        if any(answer is None for answer in answers):
            return None
        return {recipient for answer in answers for it in answer.deliveries for recipient in it.recipients}

    def list_warning(self) -> set[str]:
        """Return the relays that have a finding about lost commits. This blocks."""
        statuses = {relay: self.bed.calls.call(relay, "GetStatus") for relay in RELAYS}
        causes = {relay: [it.cause for it in status.findings] for relay, status in statuses.items() if status}
        return {relay for relay in causes if Cause.LOST_COMMITS in causes[relay]}

    def find_reported(self) -> set[str]:
        """Return the recipients that a relay has accepted within a span whose commits it has reported as lost."""
        spans = {name: relay.list_lost_spans() for name, relay in self.bed.relays.items()}
        relays = {self.bed.net.host(name): name for name in RELAYS}
        receipts = [(recipient, *receipt) for recipient, receipt in self.ledger.accepted.items()]
        for line in (line for relay in self.bed.relays.values() for line in relay.list_events("attempt")):
            if line["outcome"] == OutcomeKind.ACCEPTED and line["next_hop"].startswith("peer:"):
                host = line["remote"].partition("[")[0]
                receipts += [(it, host, line["at"] - line["duration_s"], line["at"]) for it in line["to"]]
        return {
            recipient
            for recipient, host, began, ended in receipts
            if any(since <= ended and began <= until for since, until in spans[relays[host]])
        }


def configure(server: PostgreSQL, **settings: str) -> None:
    """Change settings of a server, and reload it."""
    with (server.folder / "data" / "postgresql.auto.conf").open("a") as file:
        file.writelines(f"{name} = '{value}'\n" for name, value in settings.items())
    server.process.send_signal(signal.SIGHUP)


def stop(server: PostgreSQL) -> None:
    """Shut a server down in the mode "fast"."""
    server.process.send_signal(signal.SIGINT)
    server.process.wait(LIMIT_S)


def take_transaction_id(server: PostgreSQL) -> int:
    """Use up the next transaction id. Each transaction that writes takes one, even if it never commits."""
    return int(server.query("SET synchronous_commit = off; SELECT txid_current()")[0][0])


def plan_failovers(options: argparse.Namespace) -> Iterator[Failover]:
    """Draw the failovers. Each choice is dealt from a shuffled deck, so that a short run has all its values."""
    rng = random.Random(f"failovers {options.seed}")

    def deal(deck: Sequence[str]) -> Iterator[str]:
        while True:
            yield from rng.sample(deck, len(deck))

    decks = [deal(getattr(options, name)) for name in CHOICES]
    for _ in range(options.failovers):
        primary, standby, former, relays = map(next, decks)
        lag_s, promotion_s = round(rng.uniform(1, 3), 1), round(rng.uniform(0, 1.5), 1)
        yield Failover(primary, standby, former, relays, rng.choice(RELAYS), lag_s, promotion_s)


async def run(trial: Trial, options: argparse.Namespace) -> list[Row]:
    """Send mail, fail over, let the queues drain, and return the bars. A run ends early once a relay is stuck."""
    bed, ledger, done = trial.bed, trial.ledger, asyncio.Event()
    host = await bed.start(ledger, DEFER_S)
    async with asyncio.TaskGroup() as group:
        group.create_task(trial.send_mail(options.rate, random.Random(options.seed), done))
        for failover in plan_failovers(options):
            await asyncio.sleep(1)
            print(show_time(time.time()), failover, flush=True)
            await trial.play(failover)
            if trial.closed or trial.stuck:
                break
        done.set()
    host.defer_s = 0
    await wait_for(lambda: trial.list_queued() == set() and not any(map(bed.calls.waiting, RELAYS)), LIMIT_S)
    if (queued := trial.list_queued()) is None:
        raise LabError("a relay does not list its queue, so lost mail cannot be told from stuck mail")
    stuck, missing, counted = trial.stuck | queued, ledger.find_missing() - queued, map(bed.calls.waiting, RELAYS)
    reported = missing & trial.find_reported() if options.asynchronous else set()
    spans = Counter(name for name, relay in bed.relays.items() for _ in relay.list_lost_spans())
    wrongly_warning = trial.list_warning() ^ set(spans if options.asynchronous else ())
    wrong = {
        "lost, and not reported": sorted(missing - reported),
        "false or missing findings of a loss": sorted(wrongly_warning),
        "stuck": sorted(stuck),
        "counted as waiting in empty queues": 0 if queued else sum(count or 0 for count in counted),
        "doubled without a cause": [it.recipient for it in report_duplicates(bed, ledger)],
        "bounced or changed": len(ledger.bounced) + ledger.changed,
        "refused": sorted(ledger.refused),
        "transactions at a former primary": trial.former_writes,
        "relays that store no mail": sorted(trial.closed),
        "running relays declared dead": trial.false_deaths,
        "bugs in the logs": sorted(bed.list_bugs()),
    }
    print(f"{len(trial.pauses_s)} failovers; all relays stored mail {spread(trial.pauses_s, 's')} after the promotion")
    print(f"accepted {len(ledger.accepted)}, doubled {len(ledger.find_doubled())}", end=", ")
    print(f"lost {len(missing)}, of them {len(reported)} within the {spans.total()} spans that relays reported")
    return [bar(text, "0", _describe(found), met=not found) for text, found in wrong.items()]


def _describe(found: int | list[str]) -> str:
    return str(found) if isinstance(found, int) else " ".join([str(len(found)), *found[:3]])


def set_up_and_run(folder: Path, options: argparse.Namespace) -> bool:
    """Make the network, the servers and the relays, and call `run`. Return True if all bars are met."""
    with Halves([*RELAYS, OUTSIDE]) as net, Servers(is_synchronous=not options.asynchronous) as servers:
        enter(net.space(OUTSIDE))
        addresses = {port: net.add_address(OUTSIDE, member) for port, member in SERVERS.items()}
        servers.start()
        ports = servers.start_poolers() if options.pooler else {port: port for port in SERVERS}
        hosts = ",".join(f"{addresses[port]}:{ports[port]}" for port in SERVERS)
        (password_file := folder / "password").write_text(servers.primary.password)
        queue = {
            "store": f"postgresql://mesh@{hosts}/postgres?sslmode=prefer",
            "store_password_file": str(password_file),
        }
        with contextlib.closing(Testbed(folder, net, dict.fromkeys(RELAYS), queue | {"retry_max_s": 4})) as bed:
            for name in random.Random(options.seed).sample(RELAYS, 2):
                bed.relays[name].configure(cut_through=False)
            rows = asyncio.run(run(Trial(bed, servers), options))
    print(show(rows))
    return not exit_code(rows)


def main() -> int:
    """Run the benchmark and return the exit code."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--asynchronous", action="store_true", help="commits do not wait for the standby")
    parser.add_argument("--pooler", action="store_true", help="relays connect through a PgBouncer for each server")
    parser.add_argument("--failovers", type=int, default=20)
    parser.add_argument("--rate", type=float, default=8.0, help="messages a second")
    parser.add_argument("--seed", type=int, default=random.randrange(2**32))
    parser.add_argument("--keep", action="store_true", help="keep the folder also if the run passes")
    for name, deck in CHOICES.items():
        parser.add_argument(f"--{name}", nargs="+", choices=sorted(set(deck)), default=deck, help="draw only these")
    options = parser.parse_args()
    ChildProcess.spawn = forked.spawn  # a relay then starts in a tenth of the time
    return run_in_folder("database_failover", options, set_up_and_run)


if __name__ == "__main__":
    sys.exit(main())
