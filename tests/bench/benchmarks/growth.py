"""CPU time and memory of real nodes with many recipients, accounts and waiting messages.

    python3 deploy/run.py bench growth [table] [list] [hold] [kill] [accounts] [cap] [--queue sqlite|copies|postgresql]

    table      a message to 1,000 recipients, of whom a transport table names two hosts
    list       the CPU time for a copy of a post, with 1,000 members and with 10,000
    hold       operators' commands while a post to 10,000 members leaves at 14 copies a second
    kill       kill -9 at 200 copies a second; with copies or PostgreSQL, the node stays dead and others take over
    accounts   two idle nodes with 5, 100 and 300 accounts, and the delay of an account's first message
    cap        5,000 and 50,000 messages wait, and the quota of the account or of their sender lets one pass every 5 s

CPU time is that of all nodes, and of the database if there is one. `--queue` applies to list, hold and kill.
"""

import argparse
import contextlib
import re
import smtplib
import sqlite3
import statistics
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from smtp_edge.core.queue.folder.layout import DATABASE
from smtp_edge.features.builtin_sinks.lists.store import Effect, State, Store
from smtp_edge.testing.cluster import Relay
from smtp_edge.tools.demo.cluster import Cluster
from tests.bench.lab.bars import Row, bar, exit_code, show
from tests.bench.lab.capped_provider import CappedProvider
from tests.support.processes.account import descendants, own_s, used_s
from tests.support.processes.operator_commands import edit, smtpmesh, stop
from tests.support.processes.scene import admin_calls, events, wait_empty, wait_members, wait_until
from tests.support.servers.keeper import Keeper
from tests.support.servers.postgresql import postgresql

MEMBERS = 10_000
PATIENCE_S = 300
CONNECTIONS = 20
DOUBLED_MAX = 2 * CONNECTIONS + 16
"""A copy that is being sent and one whose outcome is being stored for each connection, and what a keeper may miss."""
OWNER = "ann@example.org"
NEWS = f"From: {OWNER}\r\nSubject: News\r\n\r\nHello\r\n"
LIST = "news@lists.test"
LISTS = f'[[sink]]\nuse = "lists"\nrule = "rcpt to=*@lists.test"\nwith.lists."{LIST}" = {{ owners = ["{OWNER}"] }}\n'
ACCOUNT = """
[[smart_host]]
name = "a{number}"
host = "127.0.0.1"
port = {port}
limits = ["14/second", "50000/day"]
[[route]]
name = "customer-{number}"
domains = ["c{number}.test"]
via = ["a{number}"]
"""
CAPS = {
    "account": "454 Throttling failure: Daily message quota exceeded",
    "sender": "550 5.7.1 Daily limit exceeded for sender",
}
BACKLOGS = (5000, 50_000)
OPENING_S = 5
OPENINGS = 5
DAY_US = 86_400_000_000


class Opening(NamedTuple):
    """What a node does in the `OPENING_S` after a quota has let a message pass."""

    cpu_s: float
    written_mb: float
    wake_count: float


@dataclass
class Post:
    """A cluster whose first node has a list, and the provider."""

    cluster: Cluster
    provider: Keeper
    pids: list[int]

    @property
    def relay(self) -> Relay:
        return self.cluster.relays["relay A"]

    def read_cpu_s(self) -> float:
        return sum(used_s(pid) for parent in self.pids for pid in descendants(parent))

    def read_peak_mib(self) -> int:
        return int(re.findall(r"VmHWM:\s*(\d+)", Path(f"/proc/{self.pids[0]}/status").read_text())[0]) // 1024

    def wait_for(self, count: int) -> None:
        wait_until(lambda: len(self.provider.messages) >= count, PATIENCE_S, f"{count} copies")

    def count_copies(self) -> Counter[str]:
        return Counter(message.recipients[0] for message in list(self.provider.messages))


def main() -> int:
    """Run the named parts, and return 1 if a bar was missed."""
    parts = {
        "table": try_table,
        "list": try_list,
        "hold": try_hold,
        "kill": try_kill,
        "accounts": try_accounts,
        "cap": try_cap,
    }
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("parts", nargs="*", default=list(parts))
    parser.add_argument("--queue", choices=("sqlite", "copies", "postgresql"), default="sqlite")
    arguments = parser.parse_args()
    if unknown := set(arguments.parts) - parts.keys():
        parser.error(f"there is no part {min(unknown)}")
    rows: list[Row] = []
    for name in arguments.parts:
        with tempfile.TemporaryDirectory(prefix="growth-") as folder:
            rows += parts[name](Path(folder), arguments.queue)
    print(show(rows))
    return exit_code(rows)


def try_table(folder: Path, _queue: str) -> Iterator[Row]:
    """Count the transactions of a message whose recipients a table divides between two hosts."""
    (folder / "transport").write_text("d0.test one:\nd1.test two:\n")
    hosts = '{ "one:" = "one", "two:" = "two" }'
    sink = f'[[sink]]\nuse = "transport"\nwith = {{ tables = ["hash:{folder}/transport"], hosts = {hosts} }}\n'
    with Keeper() as provider:
        external = {"one": provider.port, "two": provider.port}
        with Cluster(folder / "c", relays="A", hosts=(), external=external, settings=sink) as cluster:
            (pid,) = _start(cluster)
            before_s = own_s(pid)
            _send(cluster.relays["relay A"], [f"r{number}@d{number % 2}.test" for number in range(1000)])
            wait_until(lambda: sum(len(item.rcpts) for item in provider.messages) == 1000, PATIENCE_S, "all recipients")
            count = len(provider.messages)
            yield bar("transactions with a table", "2", f"{count}, {own_s(pid) - before_s:.2f} s CPU", met=count == 2)


def try_list(folder: Path, queue: str) -> Iterator[Row]:
    """Compare the cost of a copy in a small list and in a large one: of all at full speed, and of 300 at a rate."""
    for pace, limits in (("at full speed", ""), ("at 14 a second", 'limits = ["14/second"]')):
        costs_ms = []
        for count in (MEMBERS // 10, MEMBERS):
            with _open_list(folder / f"{count}-{bool(limits)}", queue, count, limits) as post:
                before_s = post.read_cpu_s()
                _send(post.relay, [LIST])
                if limits:  # the expansion is work for all copies, not for these few
                    post.wait_for(30)
                    before_s = post.read_cpu_s()
                post.wait_for(330 if limits else count)
                costs_ms.append(1000 * (post.read_cpu_s() - before_s) / (300 if limits else count))
                peak_mib = post.read_peak_mib()
        small, large = costs_ms
        yield bar(f"CPU ms a copy {pace}", "1.5 times", f"{small:.2f}, then {large:.2f}", met=large <= 1.5 * small)
        yield bar(f"peak MiB {pace}", "< 200", str(peak_mib), met=peak_mib < 200)


def try_hold(folder: Path, queue: str) -> Iterator[Row]:
    """Time the commands with which an operator looks at a slow post, and stops it."""
    commands = (
        "queue list",
        "find m7777@people.test",
        "queue hold --sender @lists.test --dry-run",
        "queue hold --all",
    )
    with _open_list(folder, queue, MEMBERS, 'limits = ["14/second"]') as post:
        smtpmesh(post.relay, "status")  # the first command also starts the server that forks them
        _send(post.relay, [LIST])
        post.wait_for(100)
        for command in commands:
            before_s = post.read_cpu_s()
            before_count = len(post.provider.messages)
            began = time.monotonic()
            done = smtpmesh(post.relay, *command.split())
            took_s = time.monotonic() - began
            measured = f"exit {done.returncode}, {took_s:.1f} s, {post.read_cpu_s() - before_s:.1f} s CPU"
            yield bar(command, "10 s", measured, met=took_s <= 10 and not done.returncode)
        sent_count = len(post.provider.messages)
        during_count = sent_count - before_count
        yield bar("copies during the hold", "those of 10 s", str(during_count), met=during_count <= 140)
        time.sleep(3)
        later_count = len(post.provider.messages) - sent_count
        yield bar("copies after the hold", "0", str(later_count), met=not later_count)
        yield bar("peak MiB with these commands", "< 200", str(post.read_peak_mib()), met=post.read_peak_mib() < 200)


def try_kill(folder: Path, queue: str) -> Iterator[Row]:
    """Kill the list's node in the middle of a post, and count each member's copies."""
    with _open_list(folder, queue, MEMBERS, 'limits = ["200/second"]') as post:
        _send(post.relay, [LIST])
        post.wait_for(MEMBERS // 3)
        post.cluster.kill("relay A")
        if queue == "sqlite":
            post.cluster.restart("relay A")
        post.wait_for(MEMBERS)
        running = [name for name, relay in post.cluster.relays.items() if relay.server.alive]
        wait_empty(admin_calls(post.cluster), running)
        copies = post.count_copies()
    doubled = copies.total() - len(copies)
    yield bar("members reached after kill -9", str(MEMBERS), str(len(copies)), met=len(copies) == MEMBERS)
    yield bar("copies doubled", f"<= {DOUBLED_MAX}", str(doubled), met=doubled <= DOUBLED_MAX)


def try_accounts(folder: Path, _queue: str) -> Iterator[Row]:
    """Measure an idle node in the quietest of three periods, and then send a first message through five accounts."""
    shares: dict[int, float] = {}
    for count in (5, 100, 300):
        with Keeper() as provider:
            text = "".join(ACCOUNT.format(number=number, port=provider.port) for number in range(count))
            external = {"main": provider.port}
            with Cluster(folder / str(count), relays="AB", hosts=(), external=external, settings=text) as cluster:
                pid, _ = _start(cluster)
                time.sleep(count / 5)  # each account is probed after the start
                shares[count] = min(_measure_share(pid) for _ in range(3))
                relay = cluster.relays["relay A"]
                first_s = statistics.median(_time_message(relay, provider, f"r@c{number}.test") for number in range(5))
        measured = f"{shares[count]:.1%} of a core; first message {1000 * first_s:.0f} ms"
        is_met = count != 100 or shares[count] <= 3 * max(shares[5], 0.005)
        yield bar(f"idle with {count} accounts", "3 times that of 5" if count == 100 else "-", measured, met=is_met)


def try_cap(folder: Path, _queue: str) -> Iterator[Row]:
    """Compare the cost of an opening of a quota behind a short queue and behind a long one."""
    short, long = (dict(_measure_caps(folder / str(count), count)) for count in BACKLOGS)
    for name in CAPS:
        small, large = short[name], long[name]
        is_woken = min(small.wake_count, large.wake_count) > 0
        yield bar(f"{name}'s cap: wake-ups", "> 0", f"{small.wake_count}, then {large.wake_count}", met=is_woken)
        for unit, few, many in (("CPU s", small.cpu_s, large.cpu_s), ("MB", small.written_mb, large.written_mb)):
            text = f"{few:.2f}, then {many:.2f}"
            yield bar(f"{name}'s cap: {unit} for an opening", "1.5 times", text, met=many <= 1.5 * few)
        share = max(small.cpu_s, large.cpu_s) / OPENING_S
        yield bar(f"{name}'s cap: share of a core", "< 10%", f"{share:.1%}", met=share < 0.1)


def _measure_caps(folder: Path, count: int) -> Iterator[tuple[str, Opening]]:
    """Yield the median cost of an opening of each cap, at a new node at which `count` messages wait."""
    folder.mkdir()
    provider = CappedProvider()
    with provider, Cluster(folder, relays="A", hosts=(), external={"main": provider.port}) as cluster:
        _start(cluster)
        relay = cluster.relays["relay A"]
        provider.reply = CAPS["account"]
        _send_mailing(relay, count)
        time.sleep(OPENING_S)  # the last messages are deferred
        for name, reply in CAPS.items():
            provider.reply = reply
            _postpone_retries(cluster, relay)
            _send_mailing(relay, CONNECTIONS)  # their refusals suspend the host
            time.sleep(OPENING_S)
            _measure_opening(relay, provider)  # a node that has just started has other work too
            measured = [_measure_opening(relay, provider) for _ in range(OPENINGS)]
            yield name, Opening(*map(statistics.median, zip(*measured, strict=True)))


def _postpone_retries(cluster: Cluster, relay: Relay) -> None:
    """Restart a node with all retries a day away, because their cost would hide that of an opening."""
    stop(relay)
    with contextlib.closing(sqlite3.connect(relay.data_dir / "queue" / DATABASE)) as database, database:
        database.execute("UPDATE delivery SET due_at = due_at + ? WHERE state = 'deferred'", (DAY_US,))
    relay.server.spawn()
    cluster.wait_relay(relay)


def _measure_opening(relay: Relay, provider: CappedProvider) -> Opening:
    """Let one message pass. New ones are sent until then, because the node needs one to test the host."""
    before = _read_totals(relay)
    provider.room = 1

    def has_passed() -> bool:
        _send(relay, ["reader@people.test"])
        time.sleep(0.5)
        return not provider.room

    wait_until(has_passed, PATIENCE_S, "a test of the host")
    time.sleep(OPENING_S)
    return Opening(*(total - earlier for total, earlier in zip(_read_totals(relay), before, strict=True)))


def _read_totals(relay: Relay) -> Opening:
    """Return what a node has done so far. The bytes are those of its write calls."""
    assert relay.server.process is not None
    pid = relay.server.process.pid
    written = int(re.findall(r"wchar: (\d+)", Path(f"/proc/{pid}/io").read_text())[0])
    return Opening(own_s(pid), written / 1e6, len(events(relay.folder / "log.json", "queue.woken")))


def _send_mailing(relay: Relay, count: int) -> None:
    def send_part(first: int) -> None:
        with smtplib.SMTP(*relay.smtp, "client.test", timeout=60) as client:
            for number in range(first, count, CONNECTIONS):
                client.sendmail(OWNER, f"m{number}@people.test", NEWS)

    with ThreadPoolExecutor(CONNECTIONS) as pool:
        list(pool.map(send_part, range(CONNECTIONS)))


@contextlib.contextmanager
def _open_list(folder: Path, queue: str, count: int, limits: str = "") -> Iterator[Post]:
    with contextlib.ExitStack() as stack:
        provider = stack.enter_context(Keeper(lacks=["PIPELINING"]))
        settings = f"connections_max = {CONNECTIONS}\n{limits}\n[queue]\n"  # the text follows the smart host's keys
        database_pids = []
        if queue == "postgresql":
            server = stack.enter_context(postgresql())
            settings += f'store = "{server.url()}"\nstore_password_file = "{server.password_file}"\n'
            database_pids.append(server.process.pid)
        elif queue == "copies":
            settings += "copies = 2\n"
        relays = "A" if queue == "sqlite" else "ABC"
        cluster = Cluster(folder, relays=relays, hosts=(), external={"main": provider.port}, settings=settings)
        relay = stack.enter_context(cluster).relays["relay A"]
        edit(relay, "[queue]", f"{LISTS}[queue]")
        add_members(relay.data_dir / "sinks" / "lists", count)
        yield Post(cluster, provider, [*_start(cluster), *database_pids])


def add_members(folder: Path, count: int) -> None:
    def add(state: State) -> list[Effect]:
        for number in range(count):
            state.add(f"m{number}@people.test")
        return []

    folder.mkdir(parents=True)
    with contextlib.closing(Store(folder)) as store:
        store.change(LIST, "members", time.time(), add)


def _start(cluster: Cluster) -> list[int]:
    """Start the nodes, wait until they have met, and return their process ids."""
    cluster.start()
    wait_members(cluster, admin_calls(cluster))
    return [relay.server.process.pid for relay in cluster.relays.values() if relay.server.process is not None]


def _send(relay: Relay, recipients: list[str]) -> None:
    with smtplib.SMTP(*relay.smtp, "client.test", timeout=60) as client:
        client.sendmail(OWNER, recipients, NEWS)


def _measure_share(pid: int) -> float:
    before_s = own_s(pid)
    time.sleep(6)
    return (own_s(pid) - before_s) / 6


def _time_message(relay: Relay, provider: Keeper, recipient: str) -> float:
    count = len(provider.messages)
    began = time.monotonic()
    _send(relay, [recipient])
    while len(provider.messages) == count and time.monotonic() < began + PATIENCE_S:
        time.sleep(0.001)
    return time.monotonic() - began


if __name__ == "__main__":
    sys.exit(main())
