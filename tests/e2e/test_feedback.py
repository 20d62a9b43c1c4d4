"""Feedback with the configuration of the manual: node A delivers, and node B gets the reports and is killed."""

from __future__ import annotations

import json
import re
import smtplib
import urllib.error
import urllib.request
from pathlib import Path

from smtp_edge.testing.ports import find_port
from smtp_edge.tools.demo.cluster import Cluster
from tests.e2e.event_endpoint import EventEndpoint
from tests.e2e.keeper import Keeper
from tests.e2e.operator_commands import smtpmesh
from tests.e2e.scene import admin_calls, wait_members, wait_until
from tests.unit.smtp_edge.features.feedback.samples import ANN, MESSAGE_ID, NO_USER, REQUESTS, bounce_mail

PAGE = (Path(__file__).resolve().parents[2] / "docs" / "feedback.md").read_text()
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
