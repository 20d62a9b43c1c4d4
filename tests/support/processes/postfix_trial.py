"""Gives a real Postfix and the node that is imported from it the same clients and messages, and records the results.

Each trial runs in network and mount namespaces of its own, in which every IPv4 address is a loopback address. The
configurations can therefore have the addresses and ports of real ones, and the resolver is a server of the trial.

    192.0.2.1               the relay: first Postfix, then the node
    198.51.100.1 to .9      next hops, on the ports 25 and 587 (STARTTLS, AUTH), 465 (TLS) and 24 (LMTP)
    127.0.0.1               DNS on port 53, a policy service on 10040, a tcp: table on 10001, and a milter on 8891

Every name outside of `.test` is one of the next hops, which refuse the mailbox `missing`. The homes of all accounts and
/var/mail are in the trial's folder, so that local(8) touches no real mailbox.
"""

import asyncio
import contextlib
import email
import email.utils
import json
import logging
import os
import re
import shutil
import smtplib
import socket
import ssl
import subprocess
import sys
import threading
import zlib
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from email.message import Message
from functools import partial
from pathlib import Path
from typing import Any

import dns.message
import dns.rcode
import dns.rdatatype
import dns.rrset
from aiosmtpd.lmtp import LMTP
from aiosmtpd.smtp import SMTP, AuthResult

from smtp_edge.base.smtp.drop_folder import prepare_folder
from tests.conftest import find_command
from tests.support.processes.scene import wait_until
from tests.support.servers.postfix import MASTER, missing

RELAY = "192.0.2.1"
INSIDE, STRANGER = "10.1.0.5", "203.0.113.9"
SENDMAIL = "sendmail"
"""In place of a client's address: root gives the message to the `sendmail` command."""
TIMEOUT_S = 60
RECORDS = {
    (".", "NS"): "hop1.test.",  # the node does not believe a resolver that denies the root
    (".", "SOA"): "hop1.test. hop1.test. 1 60 60 60 60",
    **{(f"hop{number}.test", "A"): f"198.51.100.{number}" for number in range(1, 10)},
    ("provider.test", "MX"): "10 hop3.test.",
    ("provider.test", "A"): "198.51.100.9",
    ("far.test", "MX"): "10 hop4.test.",
    ("other.test", "MX"): "10 hop5.test.",
    ("corp.test", "MX"): "10 hop6.test.",
    ("lab.corp.test", "MX"): "10 hop8.test.",
    ("sub.other.test", "MX"): "10 hop6.test.",
    ("66.113.0.203.block.test", "A"): "127.0.0.2",
    ("67.113.0.203.block.test", "A"): "127.0.0.9",
    ("other.test.names.test", "A"): "127.0.0.2",
}
BASE = """\
queue_directory = {folder}/queue
data_directory = {folder}/data
maillog_file = {folder}/mail.log
maillog_file_prefixes = {folder}
myhostname = relay.corp.test
inet_interfaces = 192.0.2.1
inet_protocols = ipv4
in_flow_delay = 0
alias_maps =
"""
SERVICES = MASTER.replace("127.0.0.1:{port}", "smtp") + (
    "lmtp unix - - n - - lmtp\nlocal unix - n n - - local\ndiscard unix - - n - - discard\nflush unix n - n - 0 flush\n"
    "pickup unix n - n 60 1 pickup\n"
)
QUEUES = "incoming active deferred hold bounce defer trace corrupt flush saved private public pid maildrop"
OWN_FIELDS = ("received", "delivered-to", "x-original-to")
"""The header fields that each relay writes in its own way."""


@dataclass(frozen=True, slots=True)
class Probe:
    """One message from one client."""

    client: str
    sender: str
    recipients: str
    """The recipients, separated by blanks."""
    header: str = ""
    """Header fields in addition to Date and Message-ID. From and To are added if they are not among these."""
    helo: str = "client.far.test"
    port: int = 25
    size_bytes: int = 0
    parameters: str = ""
    """The parameters of MAIL."""
    notify: str = ""
    """The parameters of each RCPT."""
    server: str = RELAY
    differs: str = ""
    """The parameter under which the import must have named a difference. If it is empty, the results must be equal."""


@dataclass(frozen=True, slots=True)
class Site:
    """A configuration of Postfix, with the messages that try it."""

    main: str
    probes: Sequence[Probe]
    files: Mapping[str, str] = field(default_factory=dict)
    master: str = ""
    not_taken: Sequence[str] = ()
    """The findings that the import must list as not taken. It must list no others."""
    people: Sequence[str] = ()
    """The accounts that the machine has beside its system accounts."""
    is_ordinary: bool = False
    """True if `health` must be OK after the messages."""
    is_foreign: bool = False
    """True if `main` and `master` are whole files of somebody else, whose mail may stay in the queue."""


def unavailable() -> str:
    """Return why no trial can run here, or an empty string."""
    if missing() or not (find_command("ip") and find_command("unshare")):
        return missing() or "needs ip and unshare"
    done = subprocess.run(["unshare", "--net", "--mount", "true"], capture_output=True, check=False)
    return "" if done.returncode == 0 else "needs network and mount namespaces"


def run_trials(names: Sequence[str], folder: Path) -> dict[str, Any]:
    """Try sites of `postfix_sites.py`, or folders. Return the report and both relays' results for each."""
    command = ["unshare", "--net", "--mount", "--propagation", "private", sys.executable, "-m", __name__]
    root = Path(__file__).resolve().parents[3]
    done = subprocess.run([*command, str(folder), *names], cwd=root, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr[-4000:]
    return dict(json.loads(done.stdout))


def find_faults(site: Site, trial: Mapping[str, Any]) -> list[str]:
    """Return the differences that the import has not named, and the named ones that do not exist."""
    report, faults = trial["report"], []
    if sorted(report["not_taken"]) != sorted(site.not_taken) or report["problems"]:
        faults.append(f"not taken: {report['not_taken']}, problems: {report['problems']}")
    if trial["exit_code"] != bool(site.not_taken):
        faults.append(f"the exit code is {trial['exit_code']}")
    if site.is_ordinary and trial["health"][0]:
        faults.append(f"health says: {trial['health'][1]}")
    if trial["is_critical_at_first"]:
        faults.append("health is critical before any mail")
    named = [*site.not_taken, *(text.partition(":")[0] for text in report["on_purpose"])]
    for probe, theirs, ours in zip(site.probes, trial["postfix"], trial["node"], strict=True):
        is_equal = summarise(theirs) == summarise(ours)
        is_more_open = any(a // 100 != 2 and b // 100 == 2 for a, b in zip(theirs["codes"], ours["codes"], strict=True))
        if is_more_open or is_equal == bool(probe.differs) or (probe.differs and probe.differs not in named):
            faults.append(f"{probe}\n   Postfix: {theirs}\n   node:    {ours}")
    return faults


def summarise(result: Mapping[str, Any]) -> object:
    """Return what must be equal in two results: the first digit of each reply, and all that the next hops got."""
    return [code // 100 for code in result["codes"]], result["deliveries"]


class World:
    """The servers around the relay. They run in one thread, until the process ends."""

    def __init__(self, folder: Path) -> None:
        self.deliveries: list[tuple[int, dict[str, Any]]] = []
        """What the next hops got, each after the number of its probe."""
        pem = folder / "hop.pem"
        request = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=hop2.test"
        request += " -addext subjectAltName=DNS:hop2.test"
        subprocess.run([*request.split(), "-keyout", pem, "-out", pem], check=True, capture_output=True)
        self._tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        self._tls.load_cert_chain(pem)
        loop = asyncio.new_event_loop()
        loop.run_until_complete(self._listen(loop))
        threading.Thread(target=loop.run_forever, daemon=True).start()

    async def _listen(self, loop: asyncio.AbstractEventLoop) -> None:
        hops = [f"198.51.100.{number}" for number in range(1, 10)]
        options = {"hostname": "hop.test", "loop": loop, "enable_SMTPUTF8": True}
        implicit = partial(SMTP, self, authenticator=_accept_login, auth_require_tls=False, **options)
        smtp = partial(implicit, tls_context=self._tls)
        for port, protocol in ((25, smtp), (587, smtp), (24, partial(LMTP, self, **options))):
            await loop.create_server(protocol, hops, port)
        await loop.create_server(implicit, hops, 465, ssl=self._tls)
        await asyncio.start_server(_serve_milter, "127.0.0.1", 8891)
        await loop.create_datagram_endpoint(_Resolver, local_addr=("127.0.0.1", 53))
        await asyncio.start_server(_serve_policy, "127.0.0.1", 10040)
        await asyncio.start_server(_serve_table, "127.0.0.1", 10001)

    async def handle_RCPT(self, server: SMTP, session: Any, envelope: Any, address: str, options: Any) -> str:
        """Accept every recipient but `missing`."""
        if address.startswith("missing@"):
            return "550 5.1.1 no such user"
        envelope.rcpt_tos.append(address)
        return "250 2.1.5 ok"

    async def handle_DATA(self, server: SMTP, session: Any, envelope: Any) -> str:
        """Record a message for each of its recipients."""
        message = email.message_from_bytes(envelope.content)
        fields = [
            f"{name}: {' '.join(value.split())}" for name, value in message.items() if name.lower() not in OWN_FIELDS
        ]
        body = envelope.content.partition(b"\r\n\r\n")[2]
        is_bounce = message.get_content_type() == "multipart/report"
        content = _read_bounce(message) if is_bounce else [*fields, "Received" in message, zlib.crc32(body)]
        number = int(re.findall(rb"<probe-(\d+)@", envelope.content)[-1])
        for recipient in envelope.rcpt_tos:
            delivery = {
                "hop": "{}:{}".format(*server.transport.get_extra_info("sockname")),
                "from": session.peer[0],
                "helo": session.host_name,
                "tls": server.transport.get_extra_info("ssl_object") is not None,
                "login": session.auth_data,
                "sender": envelope.mail_from,
                "recipient": recipient,
                "content": content,
            }
            self.deliveries.append((number, delivery))
        return "\r\n".join(["250 2.0.0 kept"] * (len(envelope.rcpt_tos) if isinstance(server, LMTP) else 1))


def _read_bounce(message: Message) -> list[str]:
    """Return the author and the addressee of a bounce, and what it says about each address that the sender wrote."""
    status = next(part for part in message.walk() if part.get_content_type() == "message/delivery-status")
    blocks: Any = status.get_payload()
    named = ((it["Original-Recipient"] or it["Final-Recipient"], it) for it in blocks[1:])
    said = [f"{address.partition(';')[2].strip()} {it['Action']} {it['Status'][0]}" for address, it in named]
    return [message["From"], email.utils.parseaddr(message["To"])[1], *sorted(said)]


class _Resolver(asyncio.DatagramProtocol):
    def connection_made(self, transport: Any) -> None:
        self._transport = transport

    def datagram_received(self, data: bytes, addr: Any) -> None:
        query = dns.message.from_wire(data)
        answer, question = dns.message.make_response(query, recursion_available=True), query.question[0]
        name, kind = question.name.to_text(omit_final_dot=True).lower(), dns.rdatatype.to_text(question.rdtype)
        if (name, kind) in RECORDS:
            answer.answer.append(dns.rrset.from_text(question.name, 60, "IN", kind, RECORDS[name, kind]))
        elif "." in name and not re.search(
            r"^(\d+\.){4}|\.(test|arpa|localdomain)$", name
        ):  # not a list's or a PTR name
            address = f"198.51.100.{zlib.crc32(name.encode()) % 9 + 1}"
            answer.answer += [dns.rrset.from_text(question.name, 60, "IN", "A", address)] * (kind == "A")
        elif not any(name == known for known, _ in RECORDS):
            answer.set_rcode(dns.rcode.NXDOMAIN)
        self._transport.sendto(answer.to_wire(), addr)


def _accept_login(server: SMTP, session: Any, envelope: Any, mechanism: str, given: Any) -> AuthResult:
    return AuthResult(success=True, auth_data=f"{given.login.decode()}:{given.password.decode()}")


async def _serve_policy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Answer as a policy service that goes by the name of the sender."""
    actions = {
        b"grey": "DEFER_IF_PERMIT greylisted",
        b"black": "REJECT no",
        b"tag": "PREPEND X-Policy: seen",
        b"ok": "OK",
    }
    with contextlib.closing(writer), contextlib.suppress(asyncio.IncompleteReadError, ConnectionError):
        while request := await reader.readuntil(b"\n\n"):
            sender = re.findall(rb"(?m)^sender=([^@\n]*)", request)[0]
            writer.write(f"action={actions.get(sender, 'DUNNO')}\n\n".encode())


async def _serve_milter(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Answer as a milter that lets all mail pass."""
    with contextlib.closing(writer), contextlib.suppress(asyncio.IncompleteReadError, ConnectionError):
        while packet := await reader.readexactly(int.from_bytes(await reader.readexactly(4))):
            if packet[:1] not in b"DAQK":
                answer = packet[:5] + bytes(8) if packet[:1] == b"O" else b"c"
                writer.write(len(answer).to_bytes(4) + answer)


async def _serve_table(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Answer as a tcp: table that rewrites the senders of far.test, as a server for SRS does."""
    with contextlib.closing(writer), contextlib.suppress(ConnectionError):
        while line := await reader.readline():
            found = re.fullmatch(rb"get (\w+)(?:@|%40)far\.test\s+", line)
            writer.write(b"200 SRS0=hash=AA=far.test=%s@corp.test\n" % found[1] if found else b"500 unknown\n")


def _send(number: int, probe: Probe, sendmail: Sequence[str]) -> list[int]:
    """Send a probe. Return the first refusal or else the last reply for each recipient."""
    recipients = probe.recipients.split()
    fields = [
        f"Message-ID: <probe-{number}@far.test>",
        "Date: Mon, 1 Jan 2024 00:00:00 +0000",
        *probe.header.splitlines(),
    ]
    if probe.client == SENDMAIL:
        command = [*sendmail, *(["-f", probe.sender] if probe.sender else []), *recipients]
        subprocess.run(command, input="\n".join([*fields, "To: b@far.test", "", "text\n"]).encode(), check=True)
        return [250] * len(recipients)
    fields += [line for line in ("From: a@far.test", "To: b@far.test") if line.split()[0] not in probe.header.split()]
    content = "\r\n".join([*fields, "", "text", ".a dot, and a blank ", *["x" * 70] * (probe.size_bytes // 72), ""])
    try:
        client = smtplib.SMTP(probe.server, probe.port, probe.helo, TIMEOUT_S, (probe.client, 0))
    except smtplib.SMTPConnectError as refusal:
        return [refusal.smtp_code] * len(recipients)
    with client:
        client.ehlo()
        if (code := client.docmd(f"MAIL FROM:<{probe.sender}>", probe.parameters)[0]) != 250:
            return [code] * len(recipients)
        codes = [client.docmd(f"RCPT TO:<{recipient}>", probe.notify)[0] for recipient in recipients]
        final = client.data(content)[0] if 250 in codes else 0
    return [final if code == 250 else code for code in codes]


def _send_all(site: Site, world: World, is_idle: Any, sendmail: Sequence[str]) -> list[dict[str, Any]]:
    world.deliveries.clear()
    codes = [_send(number, probe, sendmail) for number, probe in enumerate(site.probes)]
    wait_until(is_idle, TIMEOUT_S, "an empty queue")
    for number, delivery in world.deliveries:
        if site.probes[number].client == SENDMAIL:  # Postfix adds the missing From field last, and the node first
            delivery["content"] = sorted(delivery["content"], key=lambda item: not str(item).startswith("From: "))
    return [
        {"codes": replies, "deliveries": sorted((item for at, item in world.deliveries if at == number), key=str)}
        for number, replies in enumerate(codes)
    ]


def _is_listening(site: Site) -> bool:
    lines = Path("/proc/net/tcp").read_text().splitlines()
    places = {f"{socket.inet_aton(probe.server)[::-1].hex()}:{probe.port:04x}".upper() for probe in site.probes}
    return all(any(f"{place} 00000000:0000 0A" in line for line in lines) for place in places)


def _is_person(account: str) -> bool:
    return 1000 <= int(account.split(":")[2]) <= 60_000


def _write_site(site: Site, folder: Path) -> None:
    for name in QUEUES.split():
        (folder / "queue" / name).mkdir(parents=True)
        shutil.chown(folder / "queue" / name, user="root" if name == "pid" else "postfix")
    shutil.chown(folder / "queue/maildrop", group="postdrop")
    shutil.chown(folder / "queue/public", group="postdrop")
    (folder / "queue/maildrop").chmod(0o1730)
    accounts = [line for line in Path("/etc/passwd").read_text().splitlines() if not _is_person(line)]
    accounts += [f"{name}:x:{2000 + at}:100::{folder.parent}/home:/bin/sh" for at, name in enumerate(site.people)]
    (folder.parent / "passwd").write_text("\n".join([*accounts, ""]))  # it is mounted on /etc/passwd
    (folder / "data").mkdir()
    shutil.chown(folder / "data", user="postfix")
    # Each daemon warns of a repeated parameter, and ten early warnings fill the log's socket and block Postfix.
    entries = re.split(r"\n(?=\S)", BASE.format(folder=folder) + site.main)
    last = {entry.partition("=")[0].strip(): entry for entry in entries}
    (folder / "main.cf").write_text("\n".join(last.values()) + "\n")
    (folder / "master.cf").write_text(site.master if site.is_foreign and site.master else SERVICES + site.master)
    for name, text in site.files.items():
        (folder / name).write_text(text)
    subprocess.run(
        ["touch", "-d", "1 minute ago", *folder.iterdir()], check=True
    )  # Postfix waits for fresh files to age
    for name in set(re.findall(r"\bhash:\$config_directory/([\w.-]+)", site.main + site.master)):
        subprocess.run(["postalias" if name == "aliases" else "postmap", "-c", folder, folder / name], check=True)


@contextlib.contextmanager
def _running(command: Sequence[object], log: Path, site: Site) -> Iterator[None]:
    with log.open("wb") as out, subprocess.Popen(list(map(str, command)), stdout=out, stderr=out) as process:
        try:
            wait_until(lambda: _is_listening(site) or process.poll() is not None, TIMEOUT_S, f"a listener; see {log}")
            assert process.poll() is None, log.read_text()
            yield
        finally:
            process.terminate()
    wait_until(lambda: not _is_listening(site), TIMEOUT_S, "a free port")


def _try_site(site: Site, folder: Path, world: World) -> dict[str, Any]:
    from click.testing import CliRunner

    from smtp_edge.cli import cli
    from smtp_edge.testing.admin_calls import AdminCalls

    def is_postfix_idle() -> bool:
        queues = [folder / "queue" / name for name in ("maildrop", "incoming", "active") * 2]  # mail moves between them
        return not any(file.is_file() for queue in queues for file in queue.iterdir())

    def is_node_idle() -> bool:
        if any((folder.parent / "drop").iterdir()):
            return False
        queue = calls.call("node", "GetQueue", limit=1000)
        return queue is not None and all(_is_parked(item, site) for item in queue.deliveries)

    _write_site(site, folder)
    daemons = subprocess.run(["postconf", "-dh", "daemon_directory"], capture_output=True, text=True, check=True).stdout
    with _running([Path(daemons.strip()) / "master", "-c", folder], folder / "master.log", site):
        theirs = _send_all(site, world, is_postfix_idle, [find_command("sendmail") or "", "-C", str(folder)])
    node = folder / "node"
    imported = CliRunner().invoke(cli, ["import", "postfix", "--instance", str(folder), "--to", str(node), "--json"])
    assert imported.stdout, (imported.output, imported.exception)
    run = [sys.executable, "-m", "smtp_edge.cli", "run", "--config", node / "node.toml"]
    with (
        _running(run, folder / "node.log", site),
        contextlib.closing(AdminCalls({"node": f"unix:{node}/data/admin.sock"})) as calls,
    ):
        check = partial(CliRunner().invoke, cli, ["health", "--config", str(node / "node.toml")])
        wait_until(is_node_idle, TIMEOUT_S, "the admin service")
        is_critical = check().exit_code == 2
        ours = _send_all(site, world, is_node_idle, [sys.executable, "-m", "smtp_edge.cli", "sendmail"])
        health = check()
    result = {"report": json.loads(imported.stdout), "exit_code": imported.exit_code, "postfix": theirs, "node": ours}
    return result | {"health": (health.exit_code, health.output), "is_critical_at_first": is_critical}


def _is_parked(delivery: Any, site: Site) -> bool:
    """Return True if a delivery stays in the node's queue: it is held, or waits for local delivery."""
    kept = [*site.people, *(f"{name}+x" for name in site.people)]
    return (
        delivery.state == "held"
        or (delivery.class_id == "local" and all(it.partition("@")[0] in kept for it in delivery.recipients))
        or (site.is_foreign and (delivery.state == "deferred" or delivery.class_id == "local"))
    )


def enter_world(folder: Path) -> World:
    """Set up the network of the namespaces that this process runs in, and start the servers."""
    (folder / "resolv.conf").write_text("nameserver 127.0.0.1\n")
    for command in ("link set lo up", f"address add {RELAY}/32 dev lo", "route add local 0.0.0.0/0 dev lo"):
        subprocess.run([find_command("ip") or "ip", *command.split()], check=True)
    (folder / "home").mkdir()
    (folder / "home").chmod(0o1777)
    accounts = (line.split(":") for line in Path("/etc/passwd").read_text().splitlines())
    (folder / "passwd").write_text("".join(":".join([*row[:5], f"{folder}/home", row[6]]) + "\n" for row in accounts))
    for source, target in (("resolv.conf", "/etc/resolv.conf"), ("passwd", "/etc/passwd"), ("home", "/var/mail")):
        subprocess.run(["mount", "--bind", folder / source, target], check=True)
    os.environ["SMTPMESH_DROP"] = str(folder / "drop")
    prepare_folder(str(folder / "drop"))
    logging.getLogger("mail.log").setLevel(logging.ERROR)
    return World(folder)


def _main(folder: Path, names: Sequence[str]) -> None:
    from tests.support.processes.postfix_sites import find_site

    assert not Path("/proc/net/route").read_text().splitlines()[1:], "this must run in a new network namespace"
    world = enter_world(folder)
    print(json.dumps({name: _try_site(find_site(name), folder / Path(name).name, world) for name in names}))


if __name__ == "__main__":
    _main(Path(sys.argv[1]), sys.argv[2:])
