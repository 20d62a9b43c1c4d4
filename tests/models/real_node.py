"""A real node in this process, with files and sockets on loopback, that answers the questions of `node_model`."""

import asyncio
import base64
import json
import random
import smtplib
import ssl
import tempfile
import uuid
from collections import defaultdict
from collections.abc import AsyncIterator, Iterable
from contextlib import AsyncExitStack, asynccontextmanager, closing, suppress
from datetime import UTC, datetime, timedelta
from functools import partial
from http.client import HTTPSConnection
from ipaddress import ip_network
from pathlib import Path

import grpc

from gossip.pki.identity import Authority, Identity, write_new
from gossip.pki.revocation_files import build_text
from gossip.transport.client import OPTIONS
from smtp_edge.admin.server.server import AdminServer
from smtp_edge.base.monitoring.overload_monitor import Resources
from smtp_edge.config.load import load_configuration
from smtp_edge.config.settings import Settings
from smtp_edge.config.values.section import parse_section
from smtp_edge.node.node import Node
from smtp_edge.node.world import World
from smtp_edge.setup.file_watcher import FileWatcher
from smtp_edge.testing.ports import find_port
from smtpmesh.feedback.v1.feedback_pb2 import ListFactsRequest
from tests.models.configurations import ADDRESSES, CALLERS, DOORS, SERVERS, Question, answer, build_files, build_toml
from tests.models.node_model import Configuration
from tests.support.servers.certificates import issue, server_context
from tests.unit.smtp_edge.node.worlds import FREE_BYTES, build_world
from tests.waiting import LIMIT_S, until

ADMIN = "/smtpmesh.admin.v1.Admin/"
METHODS = {
    "Ask": "/smtpmesh.copies.v1.Copies/Ask",
    "FindTransfers": "/smtpmesh.copies.v1.Copies/FindTransfers",
    "Recall": "/smtpmesh.gossip.v1.Gossip/Recall",
    "Exchange": "/smtpmesh.senders.v1.Senders/Exchange",
    "CountMail": "/smtpmesh.senders.v1.Senders/CountMail",
    "ListFacts": "/smtpmesh.feedback.v1.Feedback/ListFacts",
    "Check": "/grpc.health.v1.Health/Check",
}
REFUSALS = ("PERMISSION_DENIED", "UNAUTHENTICATED", "UNAVAILABLE")
"""The last of these is the code for a failed handshake."""
Answer = tuple[object, object]
"""The answer in the model's terms, and the details that the model leaves open."""


class RealNode:
    node: Node

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        random.seed()  # Hypothesis has seeded it, so that each history would try the same ports
        self.ports = {door: find_port(set()) for door in ("own", *DOORS)}
        self._arrivals: dict[bytes, asyncio.Queue[str]] = defaultdict(asyncio.Queue)
        self._http: dict[str, HTTPSConnection] = {}
        """One connection for all users at an address, as a proxy has."""
        self._channels: dict[tuple[str, str], grpc.aio.Channel] = {}
        """A connection stays open while its calls are allowed, so that it meets the end of its rights."""
        self._address = ADDRESSES[0]
        self._new_clients = map(str, ip_network("127.1.0.0/16").hosts())
        self._issue_certificates()

    def _issue_certificates(self) -> None:
        at = datetime.now(UTC) - timedelta(days=3)
        self._authorities = {name: Authority.create("test", at=at) for name in ("new", "old", "foreign")}
        self.identities = {}
        for name in ("relay", *CALLERS):
            authority = self._authorities[{"stranger": "foreign", "elder": "old"}.get(name, "new")]
            issue_pair = authority.issue_for_program if name in ("sue", "tom") else authority.issue
            certificate, key = issue_pair(name, at=at, days=1 if name == "expired" else 365)
            self.identities[name] = Identity(authority.certificate_pem, certificate, key)
        self.write("node.crt", self.identities["relay"].certificate_pem.decode())
        self.write("node.key", self.identities["relay"].key_pem.decode())
        root = issue("root", ca=True)
        self.write("tls-ca.crt", root.pem.decode())
        issue("server", root, addresses=ADDRESSES).write(self.folder / "tls.pem").chmod(0o600)
        self._tls = ssl.create_default_context(cadata=root.pem.decode())
        (self.folder / "revocations").mkdir()

    def write(self, name: str, text: str) -> None:
        """Replace a file if its content differs. The old one is kept, so that the new one has another inode."""
        path = self.folder / name
        if path.exists():
            if path.read_text() == text:
                return
            path.rename(self.folder / uuid.uuid4().hex)
        write_new(path, text.encode(), mode=0o600)

    def configure(self, config: Configuration, appendix: str = "") -> None:
        files = build_files(config)
        files["ca.crt"] = "".join(self._authorities[name].certificate_pem.decode() for name in config["file ca.crt"])
        ids = {f"id of {name}": identity.node_id for name, identity in self.identities.items()}
        files["node.toml"] = build_toml(config, self.folder, self.ports, ids) + appendix
        for name in config["revoked"]:
            revocation = self._authorities["new"].revoke(ids[f"id of {name}"], at=datetime.now(UTC))
            signature = self._authorities["new"].sign_revocation(revocation)
            files[f"revocations/{revocation.node_id}.revoked"] = build_text(revocation.encode(), signature)
        for name, text in files.items():
            self.write(name, text)

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        path = self.folder / "node.toml"
        self.node = Node(
            load_configuration(path)[0], World(config_path=path, read_machine=lambda _: Resources(FREE_BYTES, 0))
        )
        await self.node.store.open()
        await self.node.start(AdminServer(self.node))
        try:
            yield
        finally:
            while self._channels:
                await self._channels.popitem()[1].close()
            await self.node.stop()

    async def notice_files(self) -> set[str]:
        """Let the node look at its files, and return the names of those that it cannot use."""
        watcher = FileWatcher(self.node.list_watched, self.node.problems)
        for _ in range(2):
            await watcher.check()
        return {path.name for watched in self.node.list_watched() if watched.fault for path in watched.paths}

    async def compare(self, config: Configuration, questions: Iterable[Question]) -> dict[Question, object]:
        """Assert that the node answers as the model does, and return the details of its answers."""
        details = {}
        self._address = config["address"]
        try:
            for question in questions:
                got, details[question] = await getattr(self, question[0])(*question[1:])
                expected = answer(config, question)
                assert got == expected, f"{question}: {got} {details[question]}, not {expected}, with {config}"
        finally:
            while self._http:
                self._http.popitem()[1].close()
        return details

    # -- the questions -------------------------------------------------------------------------------------------------

    async def submit(self, door: str, tls: bool, client: str, login: str, sender: str, recipient: str) -> Answer:
        if door == "smtp":
            replies = await asyncio.to_thread(self._converse, tls, client, login, sender, recipient)
            return replies[-1][0] == 250, replies
        message = {"from": sender, "to": [recipient], "subject": "hello", "text": "hello"}
        status = await asyncio.to_thread(self._request, client, "/v1/messages", login, message)
        return status == 202, status

    def _converse(self, tls: bool, client: str, login: str, sender: str, recipient: str) -> list[tuple[int, bytes]]:
        """Go on until RCPT whatever the replies are, and return them."""
        replies = []
        try:
            with closing(smtplib.SMTP(self._address, self.ports["smtp"], "client.test", LIMIT_S, (client, 0))) as smtp:
                if tls:
                    smtp.starttls(context=self._tls)
                replies.append(smtp.ehlo())
                if login:
                    replies.append(smtp.docmd("AUTH PLAIN " + _encode(f":{login}".replace(":", "\0"))))
                replies += [smtp.docmd(f"MAIL FROM:<{sender}>"), smtp.docmd(f"RCPT TO:<{recipient}>")]
        except smtplib.SMTPConnectError as refusal:
            replies.append(refusal.args)
        return replies

    def _request(self, client: str, path: str, login: str, body: object) -> int:
        if client not in self._http:
            options = {"timeout": LIMIT_S, "source_address": (client, 0), "context": self._tls}
            self._http[client] = HTTPSConnection(self._address, self.ports["http"], **options)
        headers = {"Content-Type": "application/json"} | ({"Authorization": f"Basic {_encode(login)}"} if login else {})
        self._http[client].request("POST", path, json.dumps(body), headers)
        with self._http[client].getresponse() as response:
            response.read()
            return response.status

    async def is_lenient(self, client: str, login: str) -> Answer:
        def send_sloppy_command() -> tuple[int, bytes]:
            with closing(smtplib.SMTP("127.0.0.1", self.ports["own"], "client.test", LIMIT_S, (client, 0))) as smtp:
                smtp.starttls(context=self._tls)
                smtp.ehlo()
                if login:
                    smtp.docmd("AUTH PLAIN " + _encode(f":{login}".replace(":", "\0")))
                smtp.send(b"NOOP\n")
                return smtp.getreply()

        reply = await asyncio.to_thread(send_sloppy_command)
        return reply[0] == 250, reply

    async def guess(self, count: int) -> Answer:
        def try_passwords(client: str) -> list[int]:
            with closing(smtplib.SMTP("127.0.0.1", self.ports["own"], "client.test", LIMIT_S, (client, 0))) as smtp:
                smtp.starttls(context=self._tls)
                smtp.ehlo()
                return [smtp.docmd("AUTH PLAIN " + _encode(f"\0ann\0wrong{number}"))[0] for number in range(count)]

        codes = await asyncio.to_thread(try_passwords, next(self._new_clients))
        return codes.count(535), codes

    async def post(self, host: str, secret: str) -> Answer:
        status = await asyncio.to_thread(self._request, "127.0.0.1", f"/v1/feedback/{host}", f"any:{secret}", [])
        return status < 300, status

    async def call(self, entrance: str, caller: str, changes: bool) -> Answer:
        if entrance == "mesh":
            return await asyncio.to_thread(self._greet_as_peer, caller), None
        method = METHODS.get(entrance) or ADMIN + ("UndrainNode" if changes else "GetOrders")
        address = {"socket": "socket", "admin": "admin", "Check": "admin"}.get(entrance, "gossip")
        code = await self.invoke(address, caller, method)
        assert code in ("OK", "FAILED_PRECONDITION", *REFUSALS)
        return code not in REFUSALS, None

    async def invoke(self, address: str, caller: str, method: str) -> str:
        """Make a gRPC call, and return the name of its status."""
        request = ListFactsRequest(at_once=True).SerializeToString() if method == METHODS["ListFacts"] else b""
        try:
            await self.connect(address, caller).unary_unary(method)(request, timeout=LIMIT_S)
        except grpc.aio.AioRpcError as error:
            if error.code() is grpc.StatusCode.UNAVAILABLE:  # the channel would wait before its next handshake
                await self._channels.pop((address, caller)).close()
            return error.code().name
        return "OK"

    def connect(self, address: str, caller: str) -> grpc.aio.Channel:
        if (address, caller) not in self._channels:
            self._channels[address, caller] = self._open_channel(address, self.identities[caller])
        return self._channels[address, caller]

    def _open_channel(self, address: str, caller: Identity) -> grpc.aio.Channel:
        if address == "socket":
            return grpc.aio.insecure_channel(f"unix:{self.folder}/data/admin.sock", OPTIONS)
        relay = self.identities["relay"]
        credentials = grpc.ssl_channel_credentials(relay.ca_pem, caller.key_pem, caller.certificate_pem)
        options = [*OPTIONS, ("grpc.ssl_target_name_override", f"{relay.node_id}.smtpmesh")]
        return grpc.aio.secure_channel(f"127.0.0.1:{self.get_port(address)}", credentials, options)

    def get_port(self, address: str) -> int:
        return int(self.node.addresses[address].rpartition(":")[2])

    def _greet_as_peer(self, caller: str) -> bool:
        context = self.identities[caller].client_context()
        context.verify_mode = ssl.CERT_NONE
        with (
            suppress(OSError),
            closing(smtplib.SMTP_SSL(local_hostname="peer.test", timeout=LIMIT_S, context=context)) as smtp,
        ):
            smtp._host = "127.0.0.1"  # only the constructor sets the name for TLS
            return smtp.connect("127.0.0.1", self.get_port("mesh"))[0] == 220
        return False

    async def deliver(self, sender: str, domain: str) -> Answer:
        mark = uuid.uuid4().hex.encode()

        def send() -> None:
            with smtplib.SMTP("127.0.0.1", self.ports["own"], "client.test", LIMIT_S) as smtp:
                smtp.sendmail(sender, [f"a@{domain}", f"b@{domain}"], b"Subject: hello\r\n\r\n" + mark)

        try:
            await asyncio.to_thread(send)
        except smtplib.SMTPDataError as refusal:
            return "refused", refusal.smtp_code
        return await asyncio.wait_for(self._arrivals[mark].get(), LIMIT_S), None

    async def serve(self, name: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Be a smart host that accepts any login and all mail."""
        said = {"AUTH": ""}
        replies = {"EHLO": b"250-host.test\r\n250 AUTH PLAIN", "AUTH": b"235 ok", "QUIT": b"221 bye"}
        with closing(writer), suppress(OSError, EOFError):
            writer.write(b"220 host.test\r\n")
            while words := (await reader.readline()).decode().split():
                said[words[0]] = words[-1]
                if words == ["DATA"]:
                    writer.write(b"354 go on\r\n")
                    mark = (await reader.readuntil(b"\r\n.\r\n")).split()[-2]
                    login = base64.b64decode(said["AUTH"]).decode()[1:].replace("\0", ":")
                    domain = said["RCPT"].rpartition("@")[2].removesuffix(">")
                    self._arrivals[mark].put_nowait(f"{name} from {said['EHLO']} as {login} to {domain}")
                writer.write(replies.get(words[0], b"250 ok") + b"\r\n")


@asynccontextmanager
async def prepare_node(config: Configuration) -> AsyncIterator[RealNode]:
    """Write the files of a node, and run its smart hosts."""
    async with AsyncExitStack() as stack:
        real = RealNode(Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="sm-"))))
        context = server_context(real.folder / "tls.pem")
        for name in SERVERS:
            server = await asyncio.start_server(partial(real.serve, name), "127.0.0.1", 0, ssl=context)
            stack.callback(server.close)
            real.ports[name] = server.sockets[0].getsockname()[1]
        real.configure(config)
        yield real


def _encode(text: str) -> str:
    return base64.b64encode(text.encode()).decode()


@asynccontextmanager
async def run_peer(real: RealNode) -> AsyncIterator[None]:
    """Run a second node, which lets the first make changes."""
    sections = {
        "node": {"name": "peer", "hostname": "peer.test", "data_dir": str(real.folder / "peer")},
        "gossip": {"listen": "127.0.0.1:0", "join": [real.node.addresses["gossip"]]},
        "mesh": {"listen": "127.0.0.1:0"},
        "listener": [{"listen": "127.0.0.1:0"}],
        "admin": {"peers": "change"},
        "queue": {"copies": 1},  # a passive copy would change the first node's state at any time
    }
    peer = Node(parse_section(Settings, sections), build_world(real.identities["peer"]))
    await peer.store.open()
    await peer.start(AdminServer(peer))
    try:
        await until(lambda: all(len(node.gossip.snapshot().nodes) == 2 for node in (peer, real.node)))
        yield
    finally:
        await peer.stop()
    await until(lambda: len(real.node.list_running()) == 1)
