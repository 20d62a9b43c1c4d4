"""Three relays at which users log in, before a provider that counts recipients: the setting for sender limits."""

import asyncio
import contextlib
import smtplib
import ssl
from collections import Counter
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any

from smtp_edge.admin.client.connection import METHODS, AdminClient
from smtp_edge.auth.users import hash_password
from smtp_edge.testing.cluster import Relay
from smtp_edge.tools.demo.cluster import Cluster
from smtpmesh.admin.v1 import admin_pb2 as pb
from tests.support.processes.scene import admin_calls, wait_members
from tests.support.servers.certificates import issue
from tests.support.servers.host import DOT, Host, Mail, listening

LIMIT = '[[sender_limit]]\nlimits = ["1000 recipients/day"]\naction = "hold"\n'
LOGINS = 'tls = "starttls"\ncertificate = "../tls.pem"\nauth_users = "../users"\n'


class Provider(Host):
    """Counts the recipients that it accepts by the sender's domain, and defers all mail while `busy` is set."""

    def __init__(self) -> None:
        super().__init__()
        self.busy = False
        self.recipients: Counter[str] = Counter()

    def answer(self, stage: str, mail: Mail) -> str:
        if stage == DOT and self.busy:
            return "451 4.7.1 greylisted, try again later"
        if stage == DOT:
            self.recipients[mail.sender.partition("@")[2]] += len(mail.recipients)
        return ""


@contextlib.asynccontextmanager
async def three_relays(folder: Path, host: Provider, settings: str, exits_at: str = "ABC") -> AsyncIterator[Cluster]:
    """Run relays at which alice and bob can log in. Only those in `exits_at` reach the provider themselves."""
    issue("relay.test").write(folder / "tls.pem").chmod(0o600)
    hashed = hash_password("secret")
    (folder / "users").write_text("".join(f"{user}:{hashed}\n" for user in ("alice", "Alice", "bob")))
    async with listening(host) as port:
        with Cluster(folder, hosts=(), external={"provider": port}, settings=settings) as cluster:
            for relay in cluster.relays.values():
                text = relay.config.read_text().replace("[admin]\n", '[admin]\npeers = "change"\n')
                text = text.replace("[[listener]]\n", f"[[listener]]\n{LOGINS}")
                if relay.name[-1] not in exits_at:
                    text = text.replace(f"port = {port}", f"port = {cluster.take_port()}")
                relay.config.write_text(text)
            await asyncio.to_thread(cluster.start)
            await asyncio.to_thread(wait_members, cluster, admin_calls(cluster), 60)
            yield cluster


@contextlib.contextmanager
def log_in(relay: Relay, user: str) -> Iterator[smtplib.SMTP]:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    with smtplib.SMTP(*relay.smtp, "client.test", timeout=60) as client:
        client.starttls(context=context)
        client.login(user, "secret")
        yield client


async def call(relay: Relay, method: str, **request: Any) -> Any:
    def work() -> Any:
        with AdminClient(relay.admin, None) as client:
            message = getattr(pb, METHODS[method].input_type.name)(**request)
            return getattr(client, method)(message, timeout=60)

    return await asyncio.to_thread(work)
