"""Times each feature through its interface, at a usual size and at ten times that, beside Postfix where it has it.

    python3 deploy/run.py bench features [PATTERN ...] [--short] [--rounds 1] [--commit COMMIT]

A pattern such as `queue` or `table/*` selects cases; `--list` names them. Figures are CPU seconds of the command and of
the relay together, unless a row names MiB. Postfix takes part at the larger size. The exit code is 1 if ten times the
size costs more than twelve times as much. `--short` takes a tenth of the sizes and, without a pattern, only some cases.
Needs root, and Debian's postfix and postfix-pcre.
"""

import argparse
import base64
import contextlib
import os
import shutil
import smtplib
import statistics
import subprocess
import sys
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from fnmatch import fnmatch
from functools import partial
from pathlib import Path

from tests.bench.benchmarks import growth
from tests.bench.lab.figures import spread, table
from tests.bench.lab.relays import ground, load, own
from tests.bench.lab.relays.contender import RelayError
from tests.bench.lab.relays.meter import Meter, prepare_node, prepare_postfix
from tests.bench.lab.relays.process import PORT, SINK_PORT, write_pem
from tests.support.processes.releases import unpack_release

FACTOR = 10
GROWTH_MAX = 12
NOISE_S = 0.02
"""A smaller cost counts as this one when the growth is judged."""
SHORT_DIVISOR = 10
SHORT_CASES = ("queue", "table/aliases hash", "table/access cidr", "table/header_checks", "message/*", "list")
MESSAGES = 100
CLIENTS = 20
STALL_S = 120.0
PARKED_S = 6.0
"""Mail for a host that is down has gone to disk when the relay has been idle for this long."""
HEADER = "From: app@example.org\r\nTo: reader@example.net\r\nSubject: News\r\n"
FIELDS = "".join(f"X-Field-{number}: some value of an application\r\n" for number in range(12))
MESSAGE = f"{HEADER}{FIELDS}\r\n".encode() + b"A line of the newsletter.\r\n" * 40
NO_DNS = '[dns]\nservers = ["127.0.0.1:1"]\n'
MAILBOX_UID = 5000
MAILBOX = """
[[sink]]
name = "mailbox"
use = "maildir"
rule = "rcpt to=*@example.com"
with = {{ root = "{root}", quota_bytes = {quota_bytes} }}
[[smart_host]]
name = "mailbox"
sink = "mailbox"
[[route]]
name = "local"
domains = ["example.com"]
via = ["mailbox"]
"""
SIGNER = '[[sink]]\nname = "{domain}"\nuse = "dkim"\nwith = {{ domain = "{domain}", selector = "s", key = "{key}" }}\n'
NO_RETRIES = "[queue]\nretry_first_s = 3000\n"


@dataclass(frozen=True, slots=True)
class Site:
    """Where the cases are played, and by which release."""

    place: ground.Ground
    release: Path | None

    def prepare_node(self, more: str = "", listener: str = "") -> Meter:
        return prepare_node(self.place.disk / "keys", self.place.disk / "relay", NO_DNS + more, listener, self.release)

    def prepare_postfix(self, **more: str) -> Meter:
        return prepare_postfix(self.place.disk / "relay", more)

    def run_next_hop(self) -> contextlib.AbstractContextManager[load.Sink]:
        return load.sink(SINK_PORT, self.place.memory)


Play = Callable[[Site, int], Meter]


@dataclass(frozen=True, slots=True)
class Case:
    """A feature, with the functions that measure its rows at a size."""

    size: int
    play: Play
    play_postfix: Play | None = None


def send(count: int, recipients: Callable[[int], Sequence[str]], content: bytes = MESSAGE, clients: int = 1) -> None:
    """Submit messages from 50 senders. Raises RelayError or SMTPException unless all are accepted."""

    def send_share(first: int) -> None:
        with smtplib.SMTP("127.0.0.1", PORT, "client.example.org", timeout=STALL_S) as session:
            options = () if content.isascii() else ("BODY=8BITMIME",)
            for number in range(first, count, clients):
                if refused := session.sendmail(f"app{number % 50}@example.org", recipients(number), content, options):
                    raise RelayError(f"refused: {next(iter(refused.items()))}")

    with ThreadPoolExecutor(clients) as pool:
        list(pool.map(send_share, range(clients)))


@contextlib.contextmanager
def delivering(end: load.Sink, count: int) -> Iterator[None]:
    """Wait after the block until the next hop has got so many further messages. Raises RelayError."""
    wanted = end.count() + count
    yield
    if end.wait(wanted, STALL_S) < wanted:
        raise RelayError("some messages have not arrived")


def pass_on(end: load.Sink, count: int, recipient: str) -> None:
    with delivering(end, count):
        send(count, lambda _: [recipient])


# -- a queue behind a host that is down --------------------------------------------------------------------------------


def fill_queue(meter: Meter, count: int) -> None:
    with meter.row("accept and defer"):
        send(count, lambda number: [f"reader{number}@d{number % 997}.example.net"], clients=CLIENTS)
        meter.rest(PARKED_S)


def list_queue(meter: Meter, count: int) -> str:
    """Time both listings, and return the output of `postqueue -p`. Raises RelayError if they lack messages."""
    text = meter.time("postqueue -p", "postqueue", "-p")
    lines = meter.time("postqueue -j", "postqueue", "-j").splitlines()
    if len(lines) != count or f" in {count} Requests" not in text:
        raise RelayError(f"postqueue lists {len(lines)} of {count} messages")
    return text


def play_queue(site: Site, count: int) -> Meter:
    meter = site.prepare_node(NO_RETRIES)
    with meter.relay:
        fill_queue(meter, count)
        queue_id = list_queue(meter, count).splitlines()[1].split()[0].rstrip("*")
        meter.time("health", "health", codes=(0, 1, 2))
        for command in ("status", "queue list", "queue shape", "report", "routes", "reload", "what-if --down sink"):
            meter.time(command, *command.split(), codes=(0, 1))
        meter.time("queue list --limit SIZE", "queue", "list", "--limit", count)
        meter.time("queue show", "queue", "show", queue_id)
        meter.time("why", "why", queue_id)
        meter.time("explain", "explain", "reader@example.net", codes=(0, 1))
        meter.time("find ADDRESS", "find", "reader7@d7.example.net")
        meter.time("find --limit SIZE", "find", "--status", "waiting", "--limit", count)
        meter.time("hold all", "queue", "hold", "--all")
        meter.time("release all", "queue", "release", "--all")
        with meter.row("deferring it again"):
            meter.rest(PARKED_S)
        meter.time("sender stop", "sender", "stop", "app7@example.org")
        meter.time("sender resume", "sender", "resume", "app7@example.org")
    meter.add("queue repair --check", meter.run("queue", "repair", "--check")[1])
    meter.add("queue export", meter.run("queue", "export", "mail.queue")[1])
    meter.add("queue import", meter.run("queue", "import", "mail.queue")[1])
    return meter


def play_postfix_queue(site: Site, count: int) -> Meter:
    meter = site.prepare_postfix(minimal_backoff_time="3000s", queue_run_delay="3000s")
    with meter.relay:
        fill_queue(meter, count)
        list_queue(meter, count)
        meter.time("hold all", "postsuper", "-h", "ALL")
        meter.time("release all", "postsuper", "-H", "ALL")
    return meter


def play_backlog(site: Site, size_mb: int) -> Meter:
    """Time a backlog of messages of 100 kB, from its arrival through a crash until it has left."""
    meter = site.prepare_node(NO_RETRIES)
    count = size_mb * 10
    content = _build_text(base64.b64encode(bytes(range(57))) + b"\r\n", 100_000, "base64")
    with meter.relay:
        with meter.row("accept and defer"):
            send(count, lambda number: [f"reader{number}@example.net"], content, CLIENTS)
            meter.rest(PARKED_S)
        meter.add("peak MiB while it arrives", meter.relay.peak_mb())
        list_queue(meter, count)
        meter.relay.kill()
        with meter.row("start after a crash"):
            meter.relay.start()
        with meter.row("deliver"), site.run_next_hop() as end, delivering(end, count):
            meter.run("queue", "flush")
        meter.add("peak MiB while it leaves", meter.relay.peak_mb())
    return meter


def play_restricted(site: Site, count: int) -> Meter:
    """Time mail whose route has rules, and whose host a table names."""
    table_sink = _use("transport", 'tables = ["inline:{example.net=smtp:[sink]}"], hosts = { "[sink]" = "sink" }')
    meter = site.prepare_node(NO_RETRIES + table_sink)
    path = meter.home / "node.toml"
    path.write_text(path.read_text().replace('via = ["sink"]', 'via = ["sink"]\nforbid_tags = ["abroad"]'))
    with meter.relay:
        with meter.row("accept and defer"):
            send(count, lambda number: [f"reader{number}@example.net"], clients=CLIENTS)
            meter.rest(PARKED_S)
        meter.time("health", "health", codes=(0, 1, 2))
        meter.time("queue move --to-class", "queue", "move", "--to-class", "default", "--class", "default")
        with meter.row("queue move --to-class"):
            meter.rest(PARKED_S)
        with meter.row("deliver"), site.run_next_hop() as end, delivering(end, count):
            meter.run("queue", "flush")
    return meter


def play_recipients(site: Site, count: int) -> Meter:
    """Time the answers about one message whose recipients have different fates."""
    meter = site.prepare_node(NO_RETRIES, listener=f"recipients_max = {count}")
    with meter.relay:
        send(1, lambda _: [f"reader{number}@d{number % 3}.example.net" for number in range(count)])
        meter.rest(PARKED_S)
        queue_id = meter.run("postqueue", "-p")[0].splitlines()[1].split()[0].rstrip("*")
        meter.time("hold a third", "queue", "hold", "--domain", "d1.example.net")
        meter.time("remove a third", "queue", "remove", "--domain", "d2.example.net", "--yes")
        meter.time("why", "why", queue_id)
        meter.time("queue show", "queue", "show", queue_id)
        meter.time("find ADDRESS", "find", "reader7@d1.example.net")
        meter.time("find ID", "find", queue_id)
        meter.time("queue list", "queue", "list")
    return meter


def play_stop(site: Site, count: int) -> Meter:
    """Time the commands for a stopped sender who has much mail."""
    meter = site.prepare_node(NO_RETRIES)
    with meter.relay:
        send(count, lambda number: [f"reader{number}@example.net"], clients=CLIENTS)
        meter.rest(PARKED_S)
        meter.time("sender stop", "sender", "stop", "domain:example.org")
        with meter.row("sender stop"):
            meter.rest()
        meter.time("sender list", "sender", "list")
        meter.time("health", "health", codes=(0, 1, 2))
        meter.time("sender remove", "sender", "remove", "domain:example.org")
    return meter


# -- sinks that have much data -----------------------------------------------------------------------------------------


def fill_mailbox(site: Site, count: int) -> Path:
    """Make the mailbox of reader@example.com with so many old messages, and return the root above it."""
    root = site.place.disk / "mail"
    shutil.rmtree(root, ignore_errors=True)
    for part in ("tmp", "new", "cur"):
        (root / "example.com/reader" / part).mkdir(parents=True)
    for folder in (root, *root.rglob("*")):
        os.chown(folder, MAILBOX_UID, MAILBOX_UID)
    for number in range(count):
        (root / f"example.com/reader/cur/{number}.old:2,S").touch()
    return root


def time_mailbox(meter: Meter, root: Path) -> Meter:
    with meter.relay:
        send(5, lambda _: ["reader@example.com"])
        meter.rest()
        with meter.row(f"{MESSAGES} messages"):
            send(MESSAGES, lambda _: ["reader@example.com"], clients=CLIENTS)
            meter.rest()
    if len(os.listdir(root / "example.com/reader/new")) != MESSAGES + 5:
        raise RelayError("some messages have not arrived")
    return meter


def play_mailbox(quota_bytes: int, site: Site, count: int) -> Meter:
    root = fill_mailbox(site, count)
    return time_mailbox(site.prepare_node(MAILBOX.format(root=root, quota_bytes=quota_bytes)), root)


def play_postfix_mailbox(site: Site, count: int) -> Meter:
    root = fill_mailbox(site, count)
    meter = site.prepare_postfix(
        virtual_mailbox_domains="example.com",
        virtual_mailbox_base=str(root),
        virtual_mailbox_maps="static:example.com/reader/",
        virtual_uid_maps=f"static:{MAILBOX_UID}",
        virtual_gid_maps=f"static:{MAILBOX_UID}",
        virtual_mailbox_limit="0",
    )
    with (meter.home / "master.cf").open("a") as services:
        services.write("virtual unix - n n - - virtual\n")
    return time_mailbox(meter, root)


def play_keys(site: Site, count: int) -> Meter:
    """Time a node that has a `dkim` sink for each of many domains."""
    key = site.place.disk / "dkim.pem"
    subprocess.run(["openssl", "genrsa", "-out", key, "2048"], check=True, capture_output=True)
    domains = [*(f"d{number}.example" for number in range(count - 1)), "example.org"]
    meter = site.prepare_node("".join(SIGNER.format(domain=domain, key=key) for domain in domains))
    meter.add("check-config", meter.run("check-config")[1])
    with site.run_next_hop() as end, meter.relay:
        meter.add("start", meter.relay.spent_s())
        pass_on(end, 5, "reader@example.net")
        meter.rest()
        with meter.row(f"{MESSAGES} messages"):
            pass_on(end, MESSAGES, "reader@example.net")
        with (meter.home / "node.toml").open("a") as file:
            file.write(SIGNER.format(domain="new.example", key=key))
        meter.time("a key is added", "reload")
    return meter


# -- tables ------------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Table:
    """A feature that reads a file. In all texts, PATH stands for that file."""

    size: int
    build_line: Callable[[int], str]
    settings: str
    parameter: tuple[str, str] | None = None
    """The parameter with which Postfix does the same, and its value."""
    recipients: tuple[str, ...] = ("reader@example.net",)
    """Messages are timed for each of these."""

    def write(self, site: Site, size: int) -> Path:
        path = site.place.disk / "table"
        path.write_text("".join(f"{self.build_line(number)}\n" for number in range(size)))
        return path

    def add_line(self, path: Path, size: int) -> None:
        with path.open("a") as file:
            file.write(f"{self.build_line(size)}\n")

    def time_messages(self, meter: Meter, end: load.Sink) -> None:
        for recipient in self.recipients:
            pass_on(end, 5, recipient)
            with meter.row(f"{MESSAGES} messages to {recipient.partition('@')[0]}"):
                pass_on(end, MESSAGES, recipient)

    def play(self, site: Site, size: int) -> Meter:
        path = self.write(site, size)
        meter = site.prepare_node(self.settings.replace("PATH", str(path)))
        meter.add("check-config", meter.run("check-config")[1])
        with site.run_next_hop() as end, meter.relay:
            meter.add("start", meter.relay.spent_s())
            self.time_messages(meter, end)
            meter.time("reload", "reload")
            self.add_line(path, size)
            meter.time("a line is added", "reload")
            with meter.row("a line is added"):
                pass_on(end, 1, self.recipients[0])
        return meter

    def play_postfix(self, site: Site, size: int) -> Meter:
        assert self.parameter is not None
        path = self.write(site, size)
        name, value = self.parameter
        meter = site.prepare_postfix(**{name: value.replace("PATH", str(path))})
        if "hash:" in value:
            meter.add("a line is added", meter.run("postmap", f"hash:{path}")[1])
        with site.run_next_hop() as end, meter.relay:
            self.time_messages(meter, end)
        return meter


def _use(sink: str, settings: str) -> str:
    return f'[[sink]]\nuse = "{sink}"\nwith = {{ {settings} }}\n'


def _reject(key: str, table_name: str = "PATH") -> str:
    return f'[[access]]\naction = "reject"\n{key} = ["{table_name}"]\n'


def _build_network(number: int) -> str:
    return f"{11 + (number >> 16)}.{number >> 8 & 255}.{number & 255}.0/24"


def _build_rule(number: int) -> str:
    patterns = (f"^Subject:.*offer{number} now", rf"^From:.*@shop{number}\.(com|net)", rf'name="?.*\.x{number}"?$')
    return f"/{patterns[number % len(patterns)]}/ REJECT"


ALIASED = ("reader@example.net", "alias7@example.net")
TABLES = {
    "none": Table(0, str, "", ("relay_domains", "")),
    "aliases hash": Table(
        20_000,
        "alias{0}@example.net user{0}@example.com".format,
        _use("aliases", 'tables = ["hash:PATH"]'),
        ("virtual_alias_maps", "hash:PATH"),
        ALIASED,
    ),
    "aliases path": Table(
        20_000, "alias{0}@example.net: user{0}@example.com".format, _use("aliases", 'path = "PATH"'), None, ALIASED
    ),
    "recipients": Table(
        20_000, "user{0}@example.net".format, _use("recipients", 'path = "PATH"'), None, ("user7@example.net",)
    ),
    "rewrite": Table(
        20_000,
        "app{0}@example.org shop{0}@example.org".format,
        _use("rewrite", 'path = "PATH"'),
        ("canonical_maps", "hash:PATH"),
    ),
    "transport": Table(
        20_000,
        "d{0}.example.com error:closed".format,
        _use("transport", 'tables = ["hash:PATH"]'),
        ("transport_maps", "hash:PATH"),
    ),
    "access senders": Table(10_000, "spam{0}@example.com".format, _reject("sender")),
    "access wildcards": Table(1000, "*.d{0}.example.com".format, _reject("sender")),
    "access networks": Table(10_000, _build_network, _reject("client")),
    "access cidr": Table(
        10_000,
        lambda number: f"{_build_network(number)} REJECT",
        _reject("client", "cidr:PATH"),
        ("smtpd_client_restrictions", "check_client_access cidr:PATH"),
    ),
    "header_checks": Table(
        500, _build_rule, _use("header_checks", 'tables = ["pcre:PATH"]'), ("header_checks", "pcre:PATH")
    ),
}


def play_users(site: Site, count: int) -> Meter:
    hashed = subprocess.check_output([*own.COMMAND, "hash-password"], input="bench", text=True, env=own.environment())
    path = site.place.disk / "users"
    path.touch(0o600)
    path.write_text("".join(f"user{number}:{hashed.strip()}\n" for number in range(count)))
    pem = write_pem(site.place.disk / "tls.pem")
    meter = site.prepare_node(listener=f'tls = "starttls"\ncertificate = "{pem}"\nauth_users = "{path}"')
    with meter.relay:
        meter.add("start", meter.relay.spent_s())
        with meter.row("a login"), smtplib.SMTP("127.0.0.1", PORT, "client.example.org", timeout=STALL_S) as session:
            session.starttls()
            session.login("user7", "bench")
        meter.time("reload", "reload")
    return meter


def play_sessions(site: Site, count: int) -> Meter:
    """Time a change of the users file while many sessions are logged in."""
    hashed = subprocess.check_output([*own.COMMAND, "hash-password"], input="bench", text=True, env=own.environment())
    path = site.place.disk / "users"
    path.touch(0o600)
    path.write_text(f"app:{hashed.strip()}\n")
    pem = write_pem(site.place.disk / "tls.pem")
    meter = site.prepare_node(listener=f'tls = "starttls"\ncertificate = "{pem}"\nauth_users = "{path}"')
    with site.run_next_hop() as end, meter.relay, contextlib.ExitStack() as stack:
        sessions = [stack.enter_context(smtplib.SMTP("127.0.0.1", PORT, "client.test", STALL_S)) for _ in range(count)]
        with meter.row("log in"):
            for session in sessions:
                session.starttls()
                session.login("app", "bench")
        path.write_text(f"app:{hashed.strip()}\nother:{hashed.strip()}\n")
        meter.time("a user is added", "reload")
        with meter.row("a message in each"), delivering(end, count):
            for session in sessions:
                session.sendmail("app@example.org", "reader@example.net", MESSAGE)
    return meter


# -- single messages ---------------------------------------------------------------------------------------------------


def _build_text(line: bytes, size_bytes: int, encoding: str) -> bytes:
    fields = (
        f"MIME-Version: 1.0\r\nContent-Type: text/plain; charset=utf-8\r\nContent-Transfer-Encoding: {encoding}\r\n"
    )
    return f"{HEADER}{fields}\r\n".encode() + line * (size_bytes // len(line))


def _build_parts(count: int) -> bytes:
    part = "--b\r\nContent-Type: text/plain; charset=utf-8\r\nContent-Transfer-Encoding: 8bit\r\n\r\nGrüße\r\n"
    fields = "MIME-Version: 1.0\r\nContent-Type: multipart/mixed; boundary=b\r\n"
    return f"{HEADER}{fields}\r\n{part * count}--b--\r\n".encode()


def time_contents(site: Site, meter: Meter, size_kb: int) -> Meter:
    """Time one message of each shape. The case's size is in kB."""
    size_bytes = size_kb * 1000
    contents = {
        "base64": _build_text(base64.b64encode(bytes(range(57))) + b"\r\n", size_bytes, "base64"),
        "UTF-8": _build_text("Viele liebe Grüße an alle, die dies lesen.\r\n".encode(), size_bytes, "8bit"),
        "empty lines": _build_text(b"\r\n", size_bytes, "7bit"),
        "SIZE/10 parts": _build_parts(size_kb // 10),
    }
    with site.run_next_hop() as end, meter.relay:
        with delivering(end, 1):
            send(1, lambda _: ["reader@example.net"], _build_parts(2))
        meter.rest()
        for name, content in contents.items():
            with meter.row(name), delivering(end, 1):
                send(1, lambda _: ["reader@example.net"], content)
        with meter.row("SIZE/20 recipients"):
            with delivering(end, 1):
                send(1, lambda _: [f"reader{number}@example.net" for number in range(size_kb // 20)])
            meter.rest()
    return meter


def play_contents(sinks: str, site: Site, size_kb: int) -> Meter:
    (site.place.disk / "mime").write_text(f"{_build_rule(2)}\n")
    return time_contents(site, site.prepare_node(sinks.replace("FOLDER", str(site.place.disk))), size_kb)


def play_postfix_contents(site: Site, size_kb: int) -> Meter:
    return time_contents(site, site.prepare_postfix(), size_kb)


DKIM = _use("dkim", 'domain = "example.org", selector = "s", key = "FOLDER/dkim.pem"')
EDITS = _use("disclaimer", 'text = "Example Ltd"') + _use("header_checks", 'mime_tables = ["pcre:FOLDER/mime"]')

# -- the rest ----------------------------------------------------------------------------------------------------------


def play_list(site: Site, count: int) -> Meter:
    meter = site.prepare_node(growth.LISTS)
    growth.add_members(meter.home / "data" / "sinks" / "lists", count)
    with site.run_next_hop() as end, meter.relay:
        content = f"From: {growth.OWNER}\r\nTo: {growth.LIST}\r\nSubject: News\r\n\r\nHello.\r\n"
        with meter.row("a post"), delivering(end, count), smtplib.SMTP("127.0.0.1", PORT, "client.test") as session:
            session.sendmail(growth.OWNER, growth.LIST, content)
        meter.rest()
        meter.time("find MEMBER", "find", "m7@people.test")
        meter.time("find LIST", "find", growth.LIST)
        meter.time("report", "report")
    return meter


def play_routes(site: Site, count: int) -> Meter:
    host = '[[smart_host]]\nname = "h{0}"\nhost = "127.0.0.1"\nport = {1}\n'
    route = '[[route]]\nname = "r{0}"\ndomains = ["d{0}.example.com"]\nvia = ["h{0}"]\n'
    meter = site.prepare_node("".join((host + route).format(number, 10_000 + number) for number in range(count)))
    path = meter.home / "node.toml"
    default = '[[route]]\nname = "default"\ndomains = ["*"]\nvia = ["sink"]\n'
    path.write_text(path.read_text().replace(default, "") + default)
    meter.add("check-config", meter.run("check-config")[1])
    with site.run_next_hop() as end, meter.relay:
        meter.add("start", meter.relay.spent_s())
        with meter.row(f"{MESSAGES} messages"):
            pass_on(end, MESSAGES, "reader@example.net")
        for command in ("status", "routes", "reload"):
            meter.time(command, command)
    return meter


def play_links(site: Site, count: int) -> Meter:
    link = '[[link]]\nbetween = ["n", "branch{0}-*"]\nbackup = true\n'
    meter = site.prepare_node("".join(map(link.format, range(count))))
    meter.add("check-config", meter.run("check-config")[1])
    with site.run_next_hop() as end, meter.relay:
        with meter.row(f"{MESSAGES} messages"):
            pass_on(end, MESSAGES, "reader@example.net")
        for command in ("health", "routes", "reload"):
            meter.time(command, command, codes=(0, 1))
    return meter


def play_suppression(site: Site, count: int) -> Meter:
    meter = site.prepare_node("[feedback]\n")
    (meter.home / "bounces.csv").write_text("".join(f"gone{number}@example.com\n" for number in range(count)))
    with site.run_next_hop() as end, meter.relay:
        meter.time("suppression add --file", "suppression", "add", "--file", "bounces.csv")
        with meter.row(f"{MESSAGES} messages"):
            pass_on(end, MESSAGES, "reader@example.net")
    return meter


def play_simulation(site: Site, duration_s: int) -> Meter:
    meter = site.prepare_node()
    settings = '[[smart_host]]\nname = "main"\nhost = "smtp.example.net"\n[[route]]\nvia = ["main"]\n'
    (meter.home / "cluster.toml").write_text(settings)
    words = ("simulate", "cluster.toml", "--nodes", 2, "--load", "5/s", "--duration", duration_s)
    meter.add("2 nodes, SIZE seconds", meter.run(*words)[1])
    return meter


CASES = {
    "queue": Case(1000, play_queue, play_postfix_queue),
    "backlog": Case(100, play_backlog),
    "restricted": Case(500, play_restricted),
    "recipients": Case(100, play_recipients),
    "stop": Case(500, play_stop),
    "maildir/plain": Case(5000, partial(play_mailbox, 0), play_postfix_mailbox),
    "maildir/quota": Case(5000, partial(play_mailbox, 10**12)),
    "keys": Case(20, play_keys),
    **{
        f"table/{name}": Case(item.size, item.play, item.play_postfix if item.parameter else None)
        for name, item in TABLES.items()
    },
    "table/users": Case(10_000, play_users),
    "sessions": Case(20, play_sessions),
    "message/plain": Case(2000, partial(play_contents, ""), play_postfix_contents),
    "message/dkim": Case(2000, partial(play_contents, DKIM)),
    "message/edits": Case(2000, partial(play_contents, EDITS)),
    "list": Case(1000, play_list),
    "routes": Case(100, play_routes),
    "links": Case(20, play_links),
    "suppression": Case(10_000, play_suppression),
    "simulate": Case(60, play_simulation),
}


def main() -> int:
    """Play the selected cases, and print a table for each."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("patterns", nargs="*")
    parser.add_argument("--list", action="store_true")
    parser.add_argument("--short", action="store_true")
    parser.add_argument("--rounds", type=int, default=1)
    parser.add_argument("--commit", help="an earlier commit that takes part at the larger size")
    arguments = parser.parse_args()
    patterns = arguments.patterns or (SHORT_CASES if arguments.short else ["*"])
    names = [name for name in CASES if any(fnmatch(name, pattern) for pattern in patterns)]
    if arguments.list or not names:
        print("\n".join(CASES))
        return int(not names)
    ground.enter()
    if reason := load.missing():
        sys.exit(f"nothing to measure with: {reason}")
    release = unpack_release(arguments.commit) if arguments.commit else None
    if arguments.commit and release is None:
        sys.exit(f"this checkout lacks the commit {arguments.commit}")
    failures = []
    with ground.folders() as place:
        own.init(place.disk / "keys", "n")
        subprocess.run(["openssl", "genrsa", "-out", place.disk / "dkim.pem", "2048"], check=True, capture_output=True)
        for name in names:
            case = CASES[name]
            size = case.size // SHORT_DIVISOR if arguments.short else case.size
            try:
                failures += report(name, size, measure(case, size, arguments.rounds, place, release))
            except (RelayError, smtplib.SMTPException) as error:
                failures.append(f"{name}: {error}")
    print("\n".join(failures) or f"No row grows more than {GROWTH_MAX} times.")
    return int(bool(failures))


Costs = dict[str, dict[str, list[float]]]
"""The CPU seconds of each round, by row and by column."""


def measure(case: Case, size: int, rounds: int, place: ground.Ground, release: Path | None) -> Costs:
    """Play a case with each contender in turn."""
    site = Site(place, None)
    plays = {"usual": partial(case.play, site, size), "large": partial(case.play, site, FACTOR * size)}
    if case.play_postfix is not None:
        plays["Postfix"] = partial(case.play_postfix, site, FACTOR * size)
    if release is not None:
        plays["earlier"] = partial(case.play, Site(place, release), FACTOR * size)
    costs: Costs = defaultdict(lambda: defaultdict(list))
    for _ in range(rounds):
        for column, play in plays.items():
            for row, spent_s in play().costs_s.items():
                costs[row][column].append(spent_s)
    return costs


def report(name: str, size: int, costs: Costs) -> list[str]:
    """Print the table of a case, and return a line for each row that grows too quickly."""
    others = [column for column in ("Postfix", "earlier") if any(column in columns for columns in costs.values())]
    rows = [[name, f"{size:,}", f"{FACTOR * size:,}", "growth"]]
    rows[0] += [heading for column in others for heading in (column, "times that")]
    failures = []
    for row, columns in costs.items():
        factor = statistics.median(columns["large"]) / max(NOISE_S, statistics.median(columns["usual"]))
        rows.append([row, spread(columns["usual"]), spread(columns["large"]), f"{factor:.1f}"])
        for column in others:
            ratios = [ours / theirs for ours, theirs in zip(columns["large"], columns[column], strict=False) if theirs]
            rows[-1] += [spread(columns[column]), spread(ratios)]
        if factor > GROWTH_MAX:
            failures.append(f"{name}: {row} grows {factor:.1f} times")
    print(table(rows), end="\n\n", flush=True)
    return failures


if __name__ == "__main__":
    sys.exit(main())
