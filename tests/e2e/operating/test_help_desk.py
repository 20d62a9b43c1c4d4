"""A help desk changes mail in a browser, behind nginx with TLS and logins as docs/console.md has it."""

import contextlib
import json
import re
import socket
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest
from playwright.sync_api import Browser, Locator, Page, expect, sync_playwright

from smtp_edge.auth.users import hash_password
from smtp_edge.testing.ports import find_port
from smtp_edge.testing.process import SOURCE_ROOT
from tests.conftest import find_command
from tests.e2e.support.joined_cluster import JoinedCluster
from tests.support.parts.listening import write_certificate
from tests.support.processes.browser import launch
from tests.support.processes.scene import wait_until
from tests.support.servers.postgresql import postgresql

pytestmark = pytest.mark.peer("chromium", "nginx")
PATIENCE_MS = 30_000
PASSWORD = "open sesame"
NGINX = """
daemon off;
master_process off;
pid nginx.pid;
events {{}}
http {{
    access_log off;
    client_body_temp_path temp; proxy_temp_path temp; fastcgi_temp_path temp; uwsgi_temp_path temp; scgi_temp_path temp;
    server {{
        listen 127.0.0.1:{port} ssl;
        ssl_certificate server.crt;
        ssl_certificate_key server.key;
        {location}
    }}
}}
"""
CONSOLE = """
[console]
url = "{url}"
listen = "127.0.0.1:{port}"
users_file = "console-users"
operators = ["sue"]
"""


class Desk:
    """A cluster whose provider defers the mail for all domains that `send` has met, and the address of its console."""

    def __init__(self, cluster: JoinedCluster, browser: Browser, url: str) -> None:
        self.cluster = cluster
        self._browser = browser
        self._url = url

    def send(self, node: str, sender: str, *recipients: str) -> None:
        for recipient in recipients:
            self.cluster.host.replies[recipient.partition("@")[2]] = "452 4.2.2 mailbox full"
        with self.cluster.connect(node) as client:
            client.sendmail(sender, recipients, "Subject: Hello\r\n\r\nHello.\r\n")

    def run(self, *words: str) -> str:
        return self.cluster.run(*words, "--config", "mx1/node.toml")

    def list_queued(self, *options: str) -> list[str]:
        nodes = json.loads(self.run("queue", *options, "--json"))["cluster"]["nodes"].values()
        return sorted(address for node in nodes for item in node["deliveries"] for address in item["recipients"])

    def await_deferred(self, count: int) -> None:
        wait_until(lambda: len(self.list_queued("--state", "deferred")) == count, 60, "the mail is deferred")

    def log_in(self, user: str) -> Page:
        page = self._browser.new_page(
            base_url=self._url, ignore_https_errors=True, http_credentials={"username": user, "password": PASSWORD}
        )
        page.set_default_timeout(PATIENCE_MS)
        return page


def is_listening(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


@contextlib.contextmanager
def serve_behind_nginx(cluster: JoinedCluster) -> Iterator[str]:
    """Start the console as a service, and nginx with the lines of the manual. Provide the console's address."""
    folder = cluster.machines.folder
    outer = find_port(set())
    inner = find_port({outer})
    url = f"https://127.0.0.1:{outer}/console/"
    with (folder / "mx1/node.toml").open("a") as config:
        config.write(CONSOLE.format(url=url, port=inner))
    (folder / "mx1/console-users").write_text("".join(f"{user}:{hash_password(PASSWORD)}\n" for user in ("ann", "sue")))
    cluster.machines.start("web", "--service", "--config", "mx1/node.toml")
    location = re.search(r"```nginx\n(.*?)```", (SOURCE_ROOT / "docs/console.md").read_text(), re.DOTALL)[1]
    write_certificate(folder)
    (folder / "nginx.conf").write_text(NGINX.format(port=outer, location=location.replace("8025", str(inner))))
    with subprocess.Popen([find_command("nginx"), "-p", folder, "-c", "nginx.conf", "-e", "nginx.log"]) as nginx:
        try:
            wait_until(lambda: is_listening(inner) and is_listening(outer), 60, "the console and nginx listen")
            yield url
        finally:
            nginx.kill()


@pytest.fixture(scope="module", params=["sqlite", pytest.param("postgresql", marks=pytest.mark.peer("initdb"))])
def desk(request: pytest.FixtureRequest) -> Iterator[Desk]:
    """The set-up of all tests. The last one kills a node."""
    with contextlib.ExitStack() as stack:
        queue_keys = ""
        if request.param == "postgresql":
            server = stack.enter_context(postgresql())
            queue_keys = f'store = "{server.url()}"\nstore_password_file = "{server.password_file}"\n'
        cluster = JoinedCluster(Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="sm-"))))
        stack.callback(cluster.stop)
        cluster.start(queue_keys)
        url = stack.enter_context(serve_behind_nginx(cluster))
        browser = launch(stack.enter_context(sync_playwright()))
        stack.callback(browser.close)
        expect.set_options(timeout=PATIENCE_MS)
        yield Desk(cluster, browser, url)


@pytest.fixture
def page(desk: Desk) -> Iterator[Page]:
    """The page of the operator Sue. A mistake in a script fails the test, and the queue is emptied afterwards."""
    mistakes = list[str]()
    with desk.log_in("sue") as page:
        page.on("pageerror", lambda error: mistakes.append(str(error)))
        yield page
    desk.cluster.machines.run("queue", "remove", "--all", "--config", "mx1/node.toml")
    assert mistakes == []


def click(within: Page | Locator, name: str) -> None:
    within.get_by_role("button", name=name, exact=True).click()


def confirm(page: Page, verb: str, heading: str | re.Pattern[str]) -> str:
    """Confirm the open question, expect the heading of the answer, and return its whole text."""
    dialog = page.get_by_role("dialog")
    click(dialog, verb)
    expect(dialog.get_by_role("heading")).to_have_text(heading)
    text = dialog.inner_text()
    click(dialog, "Close")
    return text


def test_a_typed_filter_removes_its_recipients_and_no_later_mail(desk: Desk, page: Page) -> None:
    for node in ("mx1", "mx2"):
        desk.send(node, "shop@example.org", f"{node}@kept.example", f"{node}@gone.example")
    desk.await_deferred(4)
    page.goto("#/queue")
    expect(page.locator("tbody tr")).to_have_count(2)
    expect(page.get_by_role("button", name="Remove")).to_have_count(0)
    page.get_by_label("Recipient").fill("gone.example")
    click(page, "Remove all that match")
    expect(page.get_by_role("dialog")).to_contain_text("To mx1@gone.example, mx2@gone.example.")
    desk.send("mx1", "shop@example.org", "later@gone.example")
    assert "2 other recipients" in confirm(page, "Remove 2", "2 deliveries removed")
    assert desk.list_queued() == ["later@gone.example", "mx1@kept.example", "mx2@kept.example"]


def test_ticks_survive_paging_and_all_mail_is_asked_for_by_name(desk: Desk, page: Page) -> None:
    everybody = [f"customer{number:02}@full.example" for number in range(53)]
    for address in everybody:
        desk.send("mx2", "shop@example.org", address)
    desk.await_deferred(53)
    page.goto("#/queue")
    page.get_by_label(everybody[1]).check()
    page.get_by_role("link", name="Next page").click()
    page.get_by_label(everybody[52]).check()
    click(page, "Remove 2 selected")
    confirm(page, "Remove 2", "2 deliveries removed")
    assert desk.list_queued() == everybody[:1] + everybody[2:52]
    click(page, "Select all mail")
    click(page, "Hold all mail")
    confirm(page, "Hold 51", "51 deliveries held")


def test_two_deliveries_of_a_message_are_ticked_apart_and_a_second_hold_is_named(desk: Desk, page: Page) -> None:
    desk.send("mx3", "twice@example.org", "ann@one.example", "bob@two.example")
    desk.await_deferred(2)
    desk.run("queue", "hold", "--to", "Ann <ann@one.example>")
    desk.run("sender", "stop", "twice@example.org")
    page.goto("#/queue")
    page.get_by_label("ann@one.example").check()
    expect(page.get_by_label("bob@two.example")).not_to_be_checked()
    click(page, "Release 1 selected")
    confirm(page, "Release 1", "0 deliveries released, 1 still held")
    page.get_by_label("bob@two.example").check()
    click(page, "Remove 1 selected")
    confirm(page, "Remove 1", "1 delivery removed")
    assert desk.list_queued("--state", "held") == ["ann@one.example"]


def test_a_pasted_sender_is_stopped_by_sue_and_its_count_leads_to_its_mail(desk: Desk, page: Page) -> None:
    desk.send("mx1", "billing@example.org", "invoice@full.example")
    desk.await_deferred(1)
    desk.run("queue", "hold", "--all")
    page.goto("#/senders")
    field = page.get_by_label("Hold all mail of a sender")
    field.fill("spam@example.org, eggs@example.org")
    field.press("Enter")
    expect(page.get_by_role("dialog")).to_contain_text("must be one name, and not a list")
    click(page, "Close")
    field.fill("Spam <spam@example.org>")
    field.press("Enter")
    confirm(page, "Stop", "sender:spam@example.org is stopped; 0 deliveries held")
    desk.send("mx2", "spam+tag@example.org", "victim@full.example")
    row = page.get_by_role("region", name="Stopped senders").get_by_role("row").filter(has_text="spam@")
    expect(row).to_contain_text("by sue")
    row.get_by_role("link", name="1", exact=True).click()
    click(page, "Remove all that match")
    confirm(page, "Remove 1", "1 delivery removed")
    assert desk.list_queued() == ["invoice@full.example"]
    found = json.loads(desk.run("find", "victim@full.example", "--json"))
    assert "by sue at mx1" in desk.run("queue", "show", found["deliveries"][0]["queue_id"])


@pytest.mark.usefixtures("page")
def test_who_may_only_look_is_offered_no_change(desk: Desk) -> None:
    desk.send("mx1", "shop@example.org", "ann@full.example")
    with desk.log_in("ann") as page:
        page.goto("#/senders")
        expect(page.get_by_role("region", name="Top senders")).to_be_visible()
        expect(page.locator("main").get_by_role("button")).to_have_count(0)
        page.goto("#/queue")
        expect(page.locator("tbody tr")).to_have_count(1)
        expect(page.locator("main").get_by_role("button")).to_have_text(["Filter"])
        page.get_by_role("link", name="ann@full.example").click()
        expect(page.get_by_role("region", name="Why it waits")).to_be_visible()
        expect(page.locator("main").get_by_role("button")).to_have_count(0)


def test_a_node_that_does_not_answer_makes_a_change_partly_done(desk: Desk, page: Page) -> None:
    for node in ("mx1", "mx3"):
        desk.send(node, "shop@example.org", f"{node}@full.example")
    desk.await_deferred(2)
    page.goto("#/queue?from=shop@example.org")
    click(page, "Hold all that match")
    expect(page.get_by_role("dialog")).to_contain_text("Hold 2 deliveries?")
    desk.cluster.nodes["mx3"].kill()
    assert "mx3" in confirm(page, "Hold 2", "Partly done: 1 delivery held")
    page.goto("#/senders")
    page.get_by_label("Hold all mail of a sender").fill("late@example.org")
    click(page, "Stop …")
    answer = confirm(page, "Stop", re.compile("^Partly done: late@example.org is stopped"))
    assert "mx3: does not answer; if it is running, it still sends" in answer
