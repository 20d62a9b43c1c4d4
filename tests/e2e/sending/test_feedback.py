"""Feedback with the configuration of the manual: node A delivers, and node B gets the reports and is killed."""

import email
import json
import re
import shutil
import smtplib
import urllib.error
import urllib.request
from pathlib import Path

import pytest

from smtp_edge.testing.cluster import Relay
from smtp_edge.testing.ports import find_port
from smtp_edge.tools.demo.cluster import Cluster
from tests.support.parts import samples
from tests.support.parts.samples import ANN, MESSAGE_ID, NO_USER, REQUESTS, bounce_mail
from tests.support.processes.operator_commands import edit, smtpmesh
from tests.support.processes.releases import from_release, unpack_release
from tests.support.processes.scene import admin_calls, wait_members, wait_until
from tests.support.servers.event_endpoint import EventEndpoint
from tests.support.servers.keeper import Keeper
from tests.support.servers.postgresql import postgresql

PAGE = (Path(__file__).resolve().parents[3] / "docs" / "feedback.md").read_text()
SECRET = "0123456789abcdef"
APP = "app@example.org"


def post(port: int, body: bytes, path: str = "/v1/feedback/provider", secret: str = SECRET) -> int:
    request = urllib.request.Request(f"http://127.0.0.1:{port}{path}", body, {"Authorization": f"Bearer {secret}"})
    try:
        with urllib.request.urlopen(request, timeout=30) as response:
            return response.status
    except urllib.error.HTTPError as error:
        with error:
            return error.status


def test_a_report_is_shown_told_and_remembered_by_the_whole_cluster(folder: Path) -> None:
    sections, listener = re.findall(r"```toml\n(.*?)```", PAGE, re.DOTALL)
    port, endpoint = find_port(set()), EventEndpoint(folder)
    listener = re.sub(r"(tls|certificate|key) = .*\n", "", listener.replace("0.0.0.0:8443", f"127.0.0.1:{port}"))
    (folder / "webhook.secret").write_text(SECRET + "\n")
    settings = sections.replace("provider-webhook.secret", f"{folder}/webhook.secret") + endpoint.settings
    report = json.dumps(REQUESTS["ses"]).encode()
    with (
        Keeper() as keeper,
        Cluster(folder / "c", relays="AB", hosts=(), external={"provider": keeper.port}, settings=settings) as mesh,
    ):
        a, b = mesh.relays.values()
        b.config.write_text(b.config.read_text() + listener)

        def send(sender: str, recipients: list[str], content: bytes) -> None:
            with smtplib.SMTP(*a.smtp, "client.example.org", timeout=30) as client:
                client.sendmail(sender, recipients, content)

        def wait_for_events(count: int) -> list[tuple[str, bool | None]]:
            def list_events() -> list[tuple[str, bool | None]]:
                events = {item["id"]: item for item in endpoint.events if item["data"]["recipient"] == ANN}
                return [(item["type"], item["data"].get("verified")) for item in events.values()]

            wait_until(lambda: len(list_events()) >= count, 60, f"{count} events")
            return list_events()

        endpoint.start()
        try:
            mesh.start()
            wait_members(mesh, admin_calls(mesh))
            send(APP, [ANN, "bob@example.net"], f"Message-ID: <{MESSAGE_ID}>\r\n\r\nhello\r\n".encode())
            wait_for_events(1)
            send("", [APP], bounce_mail())
            wait_for_events(2)
            # The event is stored before the line of the history.
            wait_until(lambda: "unverified" in smtpmesh(a, "find", "--to", ANN).stdout, 60, "A shows the report")
            assert smtpmesh(a, "suppression", "list").stdout == "no address is suppressed\n"

            assert (post(port, report, secret="x" * 16), post(port, report, "/v1/feedback/other")) == (401, 401)
            assert (post(port, b"[" * 100_000), post(port, b" " * (2**21 + 1))) == (400, 413)
            assert (post(port, report), post(port, report)) == (200, 200)
            mesh.kill("relay B")
            mesh.restart("relay B")
            wait_until(lambda: ANN in smtpmesh(b, "suppression", "list").stdout, 60, "B knows the dead address")
            wait_for_events(3)  # or the next event could overtake that of the report
            send(APP, [ANN], b"Subject: again\r\n\r\nhello\r\n")
            assert wait_for_events(4) == [("relayed", None), ("bounced", False), ("bounced", True), ("failed", None)]
        finally:
            endpoint.stop()
        found = " ".join(smtpmesh(a, "find", MESSAGE_ID).stdout.split())
        assert f"{ANN} bounced-later at relay-a to provider: {NO_USER}" in found
        assert "bob@example.net delivered" in found
        assert re.search(rf"bounced later +1 (?s:.*)\n2 +{ANN}", smtpmesh(a, "report").stdout)
        assert sum(ANN in kept.recipients for kept in keeper.messages) == 1
        assert smtpmesh(a, "suppression", "remove", ANN.upper()).stdout == "1 address removed from the list\n"
        wait_until(lambda: ANN not in smtpmesh(b, "suppression", "list").stdout, 60, "B knows the removal")

        assert "webhooks" not in smtpmesh(b, "check-config").stderr
        a.config.write_text(a.config.read_text().replace(settings, ""))
        assert smtpmesh(a, "reload").returncode == 0
        assert "there is no section [feedback]" in smtpmesh(a, "suppression", "list").stdout


class NumberingKeeper(Keeper):
    """A host that gives each transaction an id of its own."""

    def __init__(self) -> None:
        super().__init__()
        self.contents: list[bytes] = []

    def refuse_data(self, data: bytes) -> str:
        self.contents.append(data)
        return f"250 Ok part-id-{len(self.contents)}"


def add_webhook(relay: Relay, kind: str) -> int:
    """Give a relay feedback with a webhook of a format, and return the port of its listener."""
    port = find_port(set())
    (relay.folder / "webhook.secret").write_text(SECRET)
    relay.config.write_text(
        f'{relay.config.read_text()}\n[feedback]\n[[feedback_webhook]]\nsmart_host = "provider"\nformat = "{kind}"\n'
        f'secret_file = "{relay.folder}/webhook.secret"\n'
        f'[[listener]]\nname = "webhooks"\nprotocol = "http"\nlisten = "127.0.0.1:{port}"\nallow_networks = []\n'
    )
    return port


def submit(relay: Relay, recipients: list[str], header: str = "Subject: hello") -> None:
    with smtplib.SMTP(*relay.smtp, "client.example.org", timeout=30) as client:
        client.sendmail(APP, recipients, f"{header}\r\n\r\nhello\r\n")


def list_entries(relay: Relay) -> dict[str, float]:
    """Return the end of each entry, by its address."""
    listed = json.loads(smtpmesh(relay, "suppression", "list", "--json").stdout)
    return {item["address"]: item["until_unix_s"] for item in listed["addresses"]}


@pytest.mark.parametrize("kind", ["postmark", "mailgun", "smtpmesh"])
def test_a_drained_node_finds_the_earlier_of_two_split_messages(folder: Path, kind: str) -> None:
    with NumberingKeeper() as keeper, Cluster(folder, relays="A", hosts=(), external={"provider": keeper.port}) as mesh:
        (relay,) = mesh.relays.values()
        edit(relay, 'name = "provider"\n', 'name = "provider"\nrecipients_max = 1\n')
        port = add_webhook(relay, kind)
        mesh.start()
        for count, subject in ((3, "first"), (6, "second")):
            submit(relay, [f"{subject}@example.net", ANN, "bob@example.net"])
            wait_until(lambda count=count: len(keeper.contents) == count, 60, "all parts")
        fields = email.message_from_bytes(keeper.contents[1])
        assert ("Message-ID" in fields, "X-PM-Metadata-smtpmesh" in fields) == (kind == "mailgun", kind == "postmark")
        report = json.dumps(
            {**REQUESTS[kind], "Metadata": {"smtpmesh": fields["X-PM-Metadata-smtpmesh"]}, "provider_id": "part-id-2"}
        ).replace(MESSAGE_ID, fields.get("Message-ID", "").strip("<>"))
        assert smtpmesh(relay, "node", "drain").returncode == 0
        assert (post(port, report.encode()), post(port, b"{}", "/v1/messages")) == (200, 503)
        wait_until(lambda: ANN in list_entries(relay), 60, "the entry")
        found = ["bounced-later" in smtpmesh(relay, "find", f"part-id-{number}").stdout for number in (1, 2, 3, 5)]
        assert found == [True, True, True, False]


@pytest.mark.peer("initdb")
def test_the_list_outlives_the_data_folder_and_its_export_restores_it(folder: Path) -> None:
    with postgresql() as server, Keeper() as keeper:
        settings = f'[feedback]\n[queue]\nstore = "{server.url()}"\nstore_password_file = "{server.password_file}"\n'
        with Cluster(folder / "c", relays="A", hosts=(), external={"provider": keeper.port}, settings=settings) as mesh:
            (relay,) = mesh.relays.values()
            mesh.start()

            def run(*words: str) -> str:
                return smtpmesh(relay, "suppression", *words).stdout

            file = folder / "list.csv"
            addresses = "".join(f"user{number}@example.net\n" for number in range(1200))
            file.write_text(addresses + "wrong@@example.net\n")
            assert (run("add", "--file", str(file)), list_entries(relay)) == ("", {})
            file.write_text(addresses + '"=a b"@example.net.test\n')
            assert run("add", "--file", str(file), "--reason", "=1+1") == "1201 addresses suppressed\n"
            run("remove", "user7@example.net")
            exported = run("export")
            mesh.kill("relay A")
            shutil.rmtree(next(relay.folder.rglob("feedback.sqlite")).parent)
            mesh.restart("relay A")
            wait_until(lambda: run("export") == exported, 60, "the list from the database")

            assert run("remove", "--until", "1h") == "0 addresses removed from the list\n"
            assert run("remove", "--domain", "Example.NET", "--since", "1h") == "1199 addresses removed from the list\n"
            assert run("remove", "--origin", "operator") == "1 address removed from the list\n"
            file.write_text(exported)
            assert (run("add", "--file", str(file)), run("export")) == ("1200 addresses suppressed\n", exported)


@pytest.mark.release
def test_the_list_and_the_reports_of_an_earlier_release_are_kept_and_shared(folder: Path) -> None:
    if (release := unpack_release("7d6a66ec")) is None:
        pytest.skip("this checkout lacks the release")
    with Keeper() as keeper, Cluster(folder, relays="AB", hosts=(), external={"provider": keeper.port}) as mesh:
        a, b = mesh.relays.values()
        port = add_webhook(a, "smtpmesh")
        add_webhook(b, "smtpmesh")
        current = {relay.name: relay.server.command for relay in (a, b)}
        for relay in (a, b):
            relay.server.command = from_release(release, relay.server.command)
        mesh.start()

        def wait_for(*names: str) -> None:
            addresses = {f"{name}@example.net" for name in names}
            wait_until(lambda: set(list_entries(a)) == set(list_entries(b)) == addresses, 90, f"the entries {names}")
            assert list_entries(a) == list_entries(b)

        mesh.kill("relay B")
        smtpmesh(a, "suppression", "add", "old@example.net", "removed@example.net")
        before = list_entries(a)
        assert post(port, json.dumps([samples.own(), samples.own("bob@example.net")]).encode()) == 200
        mesh.kill("relay A")
        for relay in (a, b):
            relay.server.command = current[relay.name]
        mesh.restart("relay A")
        assert list_entries(a) == before
        submit(a, [ANN], f"Message-ID: <{MESSAGE_ID}>")
        mesh.restart("relay B")
        submit(b, ["bob@example.net"], f"Message-ID: <{MESSAGE_ID}>")
        wait_for("old", "removed", "ann", "bob")
        smtpmesh(a, "suppression", "remove", "removed@example.net")
        smtpmesh(b, "suppression", "remove", ANN)
        wait_for("old", "bob")
