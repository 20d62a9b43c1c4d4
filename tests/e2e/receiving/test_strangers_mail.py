"""A stranger's mail gives no instructions to a provider, and stays a stranger's when an operator sends it again.

smtplib -> relay A (aliases, a list, an archive, dkim) -> a provider, and a mail store
"""

import email.utils
import smtplib
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from smtp_edge.config.provider_fields import FIELDS
from smtp_edge.features.builtin_sinks.lists.store import Store
from smtp_edge.testing.cluster import Relay
from smtp_edge.tools.demo.cluster import Cluster
from tests.support.processes.operator_commands import list_deliveries, smtpmesh
from tests.support.processes.scene import wait_until
from tests.support.servers.keeper import Keeper, Kept
from tests.unit.smtp_edge.features.builtin_sinks.lists.members import add_members

OWN, STRANGER = "127.0.0.1", "127.0.0.99"
INSTRUCTIONS = "".join(f"{start}X: further\r\n recipients\r\n" for starts in FIELDS.values() for start in starts)
SETTINGS = """\
[[sink]]
use = "aliases"
with = {{ path = "{folder}/aliases" }}
[[sink]]
name = "lists"
use = "lists"
rule = "rcpt to=*@lists.test"
with.lists."open@lists.test" = {{ owners = ["owner@store.test"], posts = "anyone" }}
with.lists."talk@lists.test" = {{ owners = ["owner@store.test"] }}
[[sink]]
use = "header_checks"
with = {{ tables = ["regexp:{{{{/^Subject: hold/ HOLD}}}}"] }}
[[sink]]
use = "archive"
priority = 32000
with = {{ folder = "{folder}/archive" }}
[[sink]]
use = "dkim"
priority = 32767
with = {{ domain = "own.test", selector = "s", key = "{folder}/key.pem", mail = "own" }}
[[smart_host]]
name = "ses"
provider = "ses"
host = "127.0.0.1"
port = {port}
tls = "none"
add_headers = ["X-SES-X: ours"]
[[route]]
name = "provider"
domains = ["outside.test"]
via = ["ses"]
"""


@dataclass
class Scene:
    folder: Path
    relay: Relay
    provider: Keeper
    store: Keeper

    def send(self, client: str, to: str, subject: str, header: str = INSTRUCTIONS, body: str = "Hello\r\n") -> None:
        with smtplib.SMTP(*self.relay.smtp, source_address=(client, 0)) as session:
            session.sendmail("eve@else.test", to, f"From: boss@own.test\r\nSubject: {subject}\r\n{header}\r\n{body}")


def wait_for(keeper: Keeper, subject: str, count: int = 1) -> Kept:
    line = f"\nSubject: {subject}\r\n".encode()
    wait_until(lambda: len(keeper.named(line)) >= count, 30, subject)
    return keeper.named(line)[count - 1]


def list_instructions(mail: Kept) -> list[str]:
    header = mail.data.partition(b"\r\n\r\n")[0].decode()
    return [line for line in header.splitlines() if line.upper().startswith("X-SES-")]


@pytest.fixture(scope="module")
def scene(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Scene]:
    folder = tmp_path_factory.mktemp("strangers")
    (folder / "archive").mkdir()
    (folder / "aliases").write_text("info@own.test: ann@outside.test, bob@store.test\n")
    key = Ed25519PrivateKey.generate().private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    (folder / "key.pem").write_bytes(key)
    with Keeper() as provider, Keeper() as store:
        settings = SETTINGS.format(folder=folder, port=provider.port)
        with Cluster(folder / "c", relays=("A",), hosts=(), external={"k": store.port}, settings=settings) as cluster:
            relay = cluster.relays["relay A"]
            policy = f'["{OWN}/32"]\nrelay_domains = ["own.test", "lists.test"]'
            relay.config.write_text(relay.config.read_text().replace('["127.0.0.0/8"]', policy))
            cluster.start()
            members = Store(relay.data_dir / "sinks" / "lists")
            for name in ("open@lists.test", "talk@lists.test"):
                add_members(members, name, ["ann@outside.test", "bob@store.test"], time.time())
            members.close()
            yield Scene(folder, relay, provider, store)


@pytest.mark.parametrize("lines", [1, 30_000], ids=["in memory", "in a file"])
@pytest.mark.parametrize("to", ["info@own.test", "open@lists.test"])
def test_only_the_provider_does_not_get_a_strangers_instructions(scene: Scene, to: str, lines: int) -> None:
    subject, body = f"{to} {lines}", f".X-SES-X: {'text ' * 12}\r\n" * lines
    scene.send(STRANGER, to, subject, body=body)
    sent = wait_for(scene.provider, subject)
    assert (list_instructions(sent), sent.body.decode()) == (["X-SES-X: ours"], body)
    assert b" recipients\r\n" not in sent.data, "the fields for other providers are removed too"
    assert INSTRUCTIONS.encode() in wait_for(scene.store, subject).data
    wait_until(lambda: not any((scene.relay.data_dir / "queue/spool").glob("*[0-9a-f]" * 8)), 30, "no copy is left")


@pytest.mark.parametrize(
    ("subject", "header"),
    [
        ("spelling", "x-ses-x : further\r\n"),
        ("after no field", "no field\r\nX-SES-X: further\r\n"),
        ("far down", f"X-Padding: {'x' * 900}\r\n" * 80 + "X-SES-X: further\r\n"),
    ],
    ids=lambda text: text[:14],
)
def test_instructions_cannot_be_hidden(scene: Scene, subject: str, header: str) -> None:
    scene.send(STRANGER, "info@own.test", subject, header)
    assert list_instructions(wait_for(scene.provider, subject)) == ["X-SES-X: ours"]


def test_an_approved_post_gives_no_instructions(scene: Scene) -> None:
    scene.send(STRANGER, "talk@lists.test", "approved")
    notice = email.message_from_bytes(wait_for(scene.store, "approved").data)
    scene.send(OWN, email.utils.parseaddr(notice["From"])[1], "Re", "", "approve\r\n")
    assert list_instructions(wait_for(scene.provider, "approved")) == ["X-SES-X: ours"]


def test_own_mail_keeps_its_instructions(scene: Scene) -> None:
    scene.send(OWN, "info@own.test", "own")
    assert list_instructions(wait_for(scene.provider, "own")) == ["X-SES-X: further"]


@pytest.mark.parametrize("client", [OWN, STRANGER])
@pytest.mark.parametrize("options", [(), ("--via", "ses")], ids=["listener", "via"])
def test_archived_mail_keeps_the_rights_of_its_author(scene: Scene, client: str, options: tuple[str, ...]) -> None:
    subject = f"archived {client} {len(options)}"
    scene.send(client, "info@own.test", subject)
    wait_for(scene.provider, subject)
    (file,) = [path for path in (scene.folder / "archive").rglob("*.eml") if subject in path.read_text()]
    assert (
        smtpmesh(scene.relay, "send", "--envelope", "--file", str(file), *options, "ann@outside.test").returncode == 0
    )
    again = wait_for(scene.provider, subject, 2)
    expected = (True, ["X-SES-X: further"]) if client == OWN else (False, ["X-SES-X: ours"])
    assert (b"DKIM-Signature" in again.data, list_instructions(again)) == expected


def test_held_mail_of_a_stranger_is_not_signed_when_it_is_sent_from_a_file(scene: Scene) -> None:
    scene.send(STRANGER, "ann@own.test", "hold", "")
    (held,) = list_deliveries(scene.relay, "--state", "held")
    file = scene.folder / "held.eml"
    smtpmesh(scene.relay, "queue", "cat", held["queue_id"], "--output", str(file))
    file.write_text(file.read_text().replace("Subject: hold", "Subject: edited"))
    assert smtpmesh(scene.relay, "send", "--file", str(file), "ann@outside.test").returncode == 0
    assert b"DKIM-Signature" not in wait_for(scene.provider, "edited").data
