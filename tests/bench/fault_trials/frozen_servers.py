"""Freezes each kind of server that a relay depends on, under load, and shows what that does to other mail.

    python3 deploy/run.py bench frozen_servers [--frozen-s 60] [--together 6] [KIND ...]

Each kind has a real relay with the default time limits. It gets four messages a second that do not need the server, and
two that do, which their client repeats after a 4yz reply. The databases are real, and the other servers are stand-ins.
The kind `nothing` has no server, and shows how much the machine's own delays vary. Kinds that run together begin and
end their timed phases together, so that the start of one relay or a command for it does not delay the mail of another.

The exit status is 1 unless, for each kind, the 95th percentile of other mail's delay at most doubles, `health` names
the server, all mail leaves after the thaw, and SIGTERM ends the relay in time while the server is frozen again.
"""

import argparse
import asyncio
import contextlib
import itertools
import re
import ssl
import statistics
import sys
import tempfile
import time
from dataclasses import dataclass
from pathlib import Path

import aiosmtplib

from smtp_edge.testing.ports import find_port
from smtp_edge.tools.demo.cluster import Cluster
from tests.bench.lab.stand_ins import StandIns
from tests.support.parts.listening import write_certificate
from tests.support.processes import forked
from tests.support.servers.event_endpoint import SECRET
from tests.support.servers.postgresql import postgresql
from tests.support.servers.table_servers import PASSWORD, start_mariadb, start_slapd, write_certificates

DATABASES = ("pgsql", "mysql", "ldap")
KINDS = (
    *("nothing", *DATABASES, "tcp", "socketmap", "access", "dovecot", "policy", "dns_list", "resolver"),
    *("mail_store", "sql", "milter", "clamav", "mtahooks", "webhook", "events", "oauth"),
)
NEEDING = "needs.test"
"""The domain of the sender and recipient of the mail that needs the server."""
TURN_S = 1 / 6
"""The time between two messages. Every third one needs the server."""
ASKS_MAX = 45
"""How often `health` is asked before the server thaws, until it names the server."""
LEAVE_S_MAX = 300.0
TRIES_MAX, RETRY_S = 100, 5.0
STOP_S_MAX = 75.0
"""The time that the service file gives a relay to stop."""
TRUSTING = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
TRUSTING.check_hostname, TRUSTING.verify_mode = False, ssl.CERT_NONE


@dataclass(frozen=True)
class Result:
    """What one kind has shown. Delays are from the client's connection to the arrival at an exit."""

    usual_s: float
    frozen_s: float
    finding: str
    missing: int
    left_s: float
    """The time from the thaw until the last message had left."""
    stop_s: float
    exit_code: int | None


async def configure(kind: str, servers: StandIns, folder: Path, stack: contextlib.ExitStack, port: int) -> str:
    """Start the server of a kind, and return the relay's settings for it. `port` is free for a second listener."""

    def sink(use: str, settings: str) -> str:
        rule = f"mail from=*@*.{NEEDING}" if use == "restrictions" else f"rcpt to=*@{NEEDING}"
        return f'[[sink]]\nuse = "{use}"\nrule = "{rule}"\nwith = {{ {settings} }}\n'

    def route(host: str) -> str:
        return (
            f'[[smart_host]]\nname = "own"\n{host}\n[[route]]\nname = "own"\ndomains = ["needs.test"]\nvia = ["own"]\n'
        )

    async def at(handler) -> str:
        return f"127.0.0.1:{await servers.serve(handler)}"

    (secret := folder / "secret").write_text(SECRET)
    match kind:
        case "pgsql" | "mysql" | "ldap":  # the sink is asked about all mail, and the table's `domain` spares the rest
            real, text = await asyncio.to_thread(start_database, kind, folder, stack)
            text = text.replace("HOST", await at(servers.cable(real)))
            (folder / "table.cf").write_text(f"{text}\ndomain = needs.test\n", "utf-8")
            return f'[[sink]]\nuse = "aliases"\nwith = {{ tables = ["{kind}:{folder}/table.cf"] }}\n'
        case "tcp":
            where = await at(servers.answer_after(b"\n", b"500 none\n"))
            return sink("transport", f'tables = ["tcp:{where}"]')
        case "socketmap":
            where = await at(servers.answer_after(b",", b"5:OK OK,"))
            return sink("recipients", f'tables = ["socketmap:inet:{where}:users"]')
        case "access":  # a listener asks this table, and no sink
            where = await at(servers.answer_after(b"\n", b"500 none\n"))
            return (
                f'[[listener]]\nname = "second"\nlisten = "127.0.0.1:{port}"\nallow_networks = ["127.0.0.0/8"]\n'
                f'[[access]]\naction = "reject"\nlistener = ["second"]\nrecipient = ["tcp:{where}"]\n'
            )
        case "dovecot":
            await servers.serve(servers.dovecot, folder / "auth")
            certificate, key, _ = write_certificate(folder)
            return (
                f'[[auth]]\nname = "staff"\nuse = "dovecot"\npath = "{folder}/auth"\n[[listener]]\nname = "logins"\n'
                f'listen = "127.0.0.1:{port}"\nauth = "staff"\ntls = "starttls"\n'
                f'certificate = "{certificate}"\nkey = "{key}"\n'
            )
        case "policy":
            where = await at(servers.answer_after(b"\n\n", b"action=DUNNO\n\n"))
            return sink("restrictions", f'recipient = ["check_policy_service inet:{where}"]')
        case "dns_list" | "resolver":
            is_list = kind == "dns_list"
            check = "reject_rhsbl_sender list.test" if is_list else "warn_if_reject reject_unknown_sender_domain"
            where = f"127.0.0.1:{await servers.serve_dns('list.test.' if is_list else '.')}"
            return sink("restrictions", f'sender = ["{check}"], dns_servers = ["{where}"]')
        case "mail_store":
            return sink("recipients", f'ask = "{await at(servers.cable(await servers.serve(servers.smtp)))}"')
        case "sql":
            database = await asyncio.to_thread(stack.enter_context, postgresql())
            secret.write_text(database.password)
            url = f"postgresql+asyncpg://mesh@{await at(servers.cable(database.port, is_exit=True))}/postgres"
            return sink("sql", f'url = "{url}", password_file = "{secret}", mailboxes = "any"') + route('sink = "sql"')
        case "milter":
            return sink("milter", f'address = "inet:{await at(servers.milter)}"')
        case "clamav":
            return sink("clamav", f'address = "{await at(servers.clamd)}"')
        case "mtahooks":
            return sink("mtahooks", f'url = "http://{await at(servers.http({"action": "accept"}))}/"')
        case "webhook":
            where = await at(servers.http({}, is_exit=True))
            return sink("webhook", f'url = "http://{where}/", secret_file = "{secret}"') + route('sink = "webhook"')
        case "events":
            return f'[events]\nurl = "http://{await at(servers.http({}))}/"\nsecret_file = "{secret}"\n'
        case "oauth":
            tokens = await at(servers.http({"access_token": "token", "expires_in": 10}))
            api = await at(servers.http({"id": "1"}, freezes=False, is_exit=True))
            oauth = f'[[oauth]]\nname = "cloud"\ntoken_url = "http://{tokens}/"\nclient_id = "relay"\n'
            host = f'protocol = "gmail"\nurl = "http://{api}"\nuser = "app@demo.test"\noauth = "cloud"'
            return f'{oauth}client_secret_file = "{secret}"\n{route(host)}'
    return ""


def start_database(kind: str, folder: Path, stack: contextlib.ExitStack) -> tuple[int, str]:
    """Start a real server. Return its port, and a `.cf` file with HOST in the place of its address."""
    query = "hosts = HOST\nuser = mesh\nquery = SELECT 'bob@demo.test' WHERE '%s' = 'nobody'"
    if kind == "pgsql":
        database = stack.enter_context(postgresql())
        return database.port, f"{query}\npassword = {database.password}\ndbname = postgres"
    write_certificates(folder)
    server = start_mariadb(folder) if kind == "mysql" else start_slapd(folder, find_port(set()))
    stack.callback(server.stop)
    if kind == "mysql":
        return server.port, f"{query}\npassword = {PASSWORD}\ndbname = mail"
    login = f"bind_dn = cn=admin,o=mail\nbind_pw = {PASSWORD}\nversion = 3"
    return server.port, f"server_host = HOST\nsearch_base = o=mail\nquery_filter = ou=%s\n{login}"


async def submit(port: int, mark: str, *, needs: bool, logs_in: bool) -> None:
    """Send a message, and repeat that until the relay accepts it."""
    login = {"username": "app", "password": "secret", "tls_context": TRUSTING} if logs_in else {}
    source = "127.0.0.2" if needs else "127.0.0.1", 0  # each client has its own limit of connections
    recipient = f"{mark}@{NEEDING}" if needs else "bob@demo.test"
    for _ in range(TRIES_MAX):
        with contextlib.suppress(aiosmtplib.SMTPException, OSError):
            await aiosmtplib.send(
                f"From: app@demo.test\r\nTo: {recipient}\r\nSubject: {mark}\r\n\r\ntext\r\n",
                sender=f"app@{mark}.needs.test" if needs else "app@demo.test",  # no cache knows it
                recipients=[recipient],
                hostname="127.0.0.1",
                port=port,
                local_hostname="client.demo.test",
                source_address=source,
                start_tls=logs_in,
                **login,
            )
            return
        await asyncio.sleep(RETRY_S)


async def play(
    kind: str, usual_s: float, frozen_s: float, timeout: str = "", group: asyncio.Barrier | None = None
) -> Result:
    """Run one kind. `timeout` shortens the time limit of its sink, and `group` is shared by kinds that run together."""
    group = group or asyncio.Barrier(1)
    servers, numbers, clients, began = StandIns(), itertools.count(), list[asyncio.Task[None]](), dict[str, float]()

    async def load(seconds: float) -> list[str]:
        """Send mail for a while, and return the marks of the messages that do not need the server."""
        others, start = [], time.monotonic()
        for turn in range(round(seconds / TURN_S)):
            await asyncio.sleep(start + turn * TURN_S - time.monotonic())
            began[mark := f"mark-{next(numbers)}"] = time.monotonic()
            others += [mark] if turn % 3 else []
            logs_in = kind == "dovecot" and not turn % 3
            port = second_port if kind in ("dovecot", "access") and not turn % 3 else relay.smtp[1]
            clients.append(asyncio.create_task(submit(port, mark, needs=not turn % 3, logs_in=logs_in)))
        return others

    async def wait_for(condition, limit_s: float) -> float:
        start = time.monotonic()
        while not condition() and time.monotonic() - start < limit_s:  # noqa: ASYNC110
            await asyncio.sleep(0.1)
        return time.monotonic() - start

    def find_p95(marks: list[str]) -> float:
        return statistics.quantiles([servers.arrived.get(mark, 1e12) - began[mark] for mark in marks], n=20)[-1]

    with contextlib.ExitStack() as stack:
        folder, second_port = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="sm-"))), find_port(set())
        stack.callback(servers.close)
        stack.callback(lambda: [client.cancel() for client in clients])
        settings = await configure(kind, servers, folder, stack, second_port) + (timeout and f'timeout = "{timeout}"\n')
        exits = {"a": await servers.serve(servers.smtp)}
        cluster = stack.enter_context(Cluster(folder / "c", relays=("A",), hosts=(), external=exits, settings=settings))
        await asyncio.to_thread(cluster.start)
        relay = cluster.relays["relay A"]
        await asyncio.sleep(TURN_S * await group.wait() / group.parties)  # the kinds take turns to send
        await load(usual_s / 4)  # the first messages open connections and import modules
        usual = await load(usual_s)
        servers.thawed.clear()
        frozen = await load(frozen_s)
        await group.wait()
        for _ in range(1 if kind == "nothing" else ASKS_MAX):  # a short freeze may end before the first time limit
            health = await asyncio.to_thread(forked.run_command, "health", "--config", relay.config)
            if finding := next((part for part in re.split("[;|\n]", health.stdout) if " is out: " in part), ""):
                break
            await asyncio.sleep(1)
        servers.thawed.set()
        left_s = await wait_for(lambda: began.keys() <= servers.arrived.keys(), LEAVE_S_MAX)
        missing = len(began.keys() - servers.arrived.keys())
        servers.thawed.clear()
        await load(usual_s / 4)
        relay.server.process.terminate()
        stop_s = await wait_for(lambda: not relay.server.alive, STOP_S_MAX)
        return Result(find_p95(usual), find_p95(frozen), finding, missing, left_s, stop_s, relay.server.process.poll())


async def play_all(kinds: list[str], frozen_s: float, together: int) -> bool:
    """Print a row for each kind, and return True if all have met the bars."""
    print("| kind | usual p95, ms | frozen p95, ms | missing | all left after, s | stops in, s | finding |")
    passed = True
    for start in range(0, len(kinds), together):
        group = kinds[start : start + together]
        barrier = asyncio.Barrier(len(group))
        results = await asyncio.gather(*(play(kind, 30, frozen_s, group=barrier) for kind in group))
        for kind, it in zip(group, results, strict=True):
            figures = f"{it.usual_s * 1000:.0f} | {it.frozen_s * 1000:.0f} | {it.missing} | {it.left_s:.0f}"
            print(f"| {kind} | {figures} | {it.stop_s:.1f} | {it.finding.strip()} |", flush=True)
            is_named = bool(it.finding) or kind == "nothing"
            passed &= it.frozen_s <= 2 * it.usual_s and is_named and not it.missing and it.exit_code == 0
    return passed


def main() -> int:
    """Run the kinds and print their table."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("kinds", nargs="*", metavar="KIND", help=", ".join(KINDS))
    parser.add_argument("--frozen-s", type=float, default=60)
    parser.add_argument("--together", type=int, default=6)
    arguments = parser.parse_args()
    if unknown := set(arguments.kinds).difference(KINDS):
        parser.error(f"unknown kinds: {', '.join(unknown)}")
    return not asyncio.run(play_all(arguments.kinds or list(KINDS), arguments.frozen_s, arguments.together))


if __name__ == "__main__":
    sys.exit(main())
