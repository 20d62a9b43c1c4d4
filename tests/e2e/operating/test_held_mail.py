"""A gateway holds and discards mail. Its operator hears of a hold, and reads and releases the mail at another node."""

import contextlib
import json
import re
import sqlite3

import pytest
from playwright.sync_api import expect, sync_playwright

from smtp_edge.core.queue.folder.layout import DATABASE
from smtp_edge.tools.demo.cluster import Cluster
from tests.support.processes.browser import CHROMIUM, launch
from tests.support.processes.one_relay import send
from tests.support.processes.operator_commands import edit, smtpmesh
from tests.support.processes.scene import admin_calls, wait_members, wait_until
from tests.support.servers.keeper import Keeper

STORE = """
from smtp_edge.sinks.api import Quarantine, Sink

class Store(Sink):
    async def deliver(self, delivery):
        return [Quarantine("too large")]
"""
SETTINGS = """
[queue]
hold_notices_to = "postmaster@demo.test"
[[sink]]
use = "header_checks"
with = { tables = "regexp:{ {/^Subject: invoice/ HOLD suspicious} }" }
[[sink]]
use = "aliases"
with = { tables = "inline:{ support@demo.test=tickets@demo.test }" }
[[sink]]
use = "transport"
with = { tables = "inline:{ noreply@demo.test=discard:, tickets@demo.test=store: }", hosts = { "store:" = "store" } }
[[sink]]
name = "store"
use = "../store.py:Store"
[[smart_host]]
name = "store"
sink = "store"
"""
MARKUP = '<img src="http://127.0.0.1:9/a.png"><script>document.title = "run"</script>'
INVOICE = f"Subject: invoice <b>7</b>\r\n\r\n{MARKUP}\x1b[2J\r\n".encode()


@pytest.fixture(scope="module")
def keeper():
    with Keeper() as running:
        yield running


@pytest.fixture(scope="module")
def cluster(module_folder, keeper):
    (module_folder / "store.py").write_text(STORE)
    with Cluster(module_folder, relays=("A", "B"), hosts=(), external={"k": keeper.port}, settings=SETTINGS) as running:
        for relay, shows_mail in zip(running.relays.values(), ("true", "false"), strict=True):
            edit(relay, 'allow_networks = ["127.0.0.0/8"]', 'relay_domains = ["demo.test"]')
            edit(relay, "[admin]", f'[admin]\npeers = "change"\npeers_read_mail = {shows_mail}')
        running.start()
        with contextlib.closing(admin_calls(running)) as calls:
            wait_members(running, calls)
        yield running


def submit(relay, content, *names):
    code, text = send(relay, content, *names)
    assert code == 250, text
    return text.split()[-1]


def test_a_false_positive_is_noticed_read_and_released_at_another_node(cluster, keeper, tmp_path):
    holder, other = cluster.relays.values()
    content = INVOICE + (b"." * 70 + b"\r\n") * 40_000
    queue_id = submit(holder, content)
    wait_until(lambda: keeper.named(f"smtpmesh queue cat {queue_id}".encode()), 30, "the notice")
    assert "sink-refused" not in smtpmesh(holder, "health").stdout

    file = tmp_path / "invoice.eml"
    assert smtpmesh(other, "queue", "cat", queue_id, "--output", file).returncode == 0
    assert "File exists" in smtpmesh(other, "queue", "cat", queue_id, "--output", file).stderr
    assert re.sub(rb"\AX-smtpmesh-Stranger: yes\r\nReceived: .*\n(\t.*\n)+", b"", file.read_bytes()) == content
    assert file.stat().st_mode & 0o777 == 0o600
    assert smtpmesh(other, "queue", "cat", queue_id, "--header").stdout.rstrip().endswith("invoice <b>7</b>")
    assert f"{MARKUP}\\x1b[2J" in smtpmesh(other, "queue", "cat", queue_id, "--text").stdout
    wait_until(
        lambda: re.search(r"(?m)^(?=.*message\.read).* at relay-b", holder.server.log.read_text()), 30, "the log"
    )

    assert smtpmesh(other, "queue", "release", queue_id).returncode == 0
    wait_until(lambda: keeper.named(MARKUP.encode()), 30, "the message")
    wait_until(lambda: "has left the queue" in smtpmesh(other, "queue", "cat", queue_id).stderr, 30, "its end")


def test_a_node_without_the_key_shows_mail_only_at_its_socket(cluster, tmp_path):
    other, holder = cluster.relays.values()
    queue_id = submit(holder, INVOICE)
    refused = smtpmesh(other, "queue", "cat", queue_id, "--output", tmp_path / "mail")
    assert refused.returncode == 1
    assert "admin.peers_read_mail" in refused.stderr
    assert not (tmp_path / "mail").exists()
    assert json.loads(smtpmesh(holder, "queue", "cat", queue_id, "--json").stdout)["subject"] == "invoice <b>7</b>"


def test_a_stranger_gets_250_for_a_discarded_address(cluster, keeper):
    relay = cluster.relays["relay A"]
    queue_id = submit(relay, b"Subject: out of office\r\n\r\nx\r\n", "noreply")
    wait_until(lambda: "discarded" in smtpmesh(relay, "queue", "show", queue_id).stdout, 30, "the history")
    assert not keeper.named(b"out of office")


def test_check_config_warns_of_a_quarantine_of_which_nobody_hears(cluster):
    relay = cluster.relays["relay A"]
    silent = relay.folder / "silent.toml"
    silent.write_text(relay.config.read_text().replace("hold_notices_to", "# "))
    for path, warns in {relay.config: False, silent: True}.items():
        done = smtpmesh(relay, "check-config", "--config", path, config=False)
        assert ("queue.hold_notices_to" in done.stdout + done.stderr) is warns


@pytest.mark.skipif(CHROMIUM is None, reason="needs Debian's chromium")
def test_the_console_shows_markup_as_text(cluster):
    queue_id = submit(cluster.relays["relay B"], INVOICE)
    with sync_playwright() as playwright, contextlib.closing(launch(playwright)) as browser:
        page = browser.new_page()
        page.goto(f"{cluster.open_page()}#/message?id={queue_id}")
        page.get_by_role("button", name="Read the message").click()
        expect(page.get_by_label("Text", exact=True)).to_have_text(f"{MARKUP}\\x1b[2J", timeout=60_000)
        assert page.get_by_label("Content").locator("img, script, b").count() == 0


def test_mail_that_a_store_refuses_makes_health_warn_also_after_an_upgrade(cluster):
    relay = cluster.relays["relay B"]

    def warns():
        return "warning sink-refused" in smtpmesh(relay, "health").stdout

    queue_id = submit(relay, b"Subject: photo\r\n\r\nthe printer\r\n", "support")
    wait_until(warns, 30, "the warning")
    assert "the printer" in smtpmesh(relay, "queue", "cat", queue_id).stdout  # the alias has given it another id
    cluster.kill(relay.name)
    with contextlib.closing(sqlite3.connect(relay.data_dir / "queue" / DATABASE)) as database, database:
        database.execute("UPDATE delivery SET stuck = ''")  # as release 0.7.0 leaves it
    cluster.restart(relay.name)
    wait_until(warns, 30, "the warning after the upgrade")
