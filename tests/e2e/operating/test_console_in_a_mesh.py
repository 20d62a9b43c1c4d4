"""The console says what the commands say, at a branch that has no cable to the only gateway."""

import json
import re
import smtplib
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress

import pytest
from aiosmtpd.controller import Controller
from playwright.sync_api import expect, sync_playwright

from tests.e2e.support.joined_cluster import SmartHost
from tests.support.processes.browser import CHROMIUM, launch
from tests.support.processes.namespaces import Row, call_inside, enter, unavailable
from tests.support.processes.scene import wait_until

pytestmark = [pytest.mark.peer("ip"), pytest.mark.release, pytest.mark.skipif(not CHROMIUM, reason="needs chromium")]

NAMES = ("b1", "hq", "gw")
PATIENCE_S = 90
CLUSTER = """listener = [{ listen = ":2525", allow_networks = ["10.99.1.0/24"] }]
smart_host = [{ name = "main", host = "127.0.0.1", port = 8025, reached_by = ["gw"] }]
route = [{ name = "default", via = ["main"] }]
"""


class Provider(SmartHost):
    reply = "250 2.0.0 Ok"

    async def handle_DATA(self, *_):
        return self.reply


class Mesh:
    """Three nodes in a row of network namespaces. The provider is in that of the last."""

    def __init__(self, folder, row, stack):
        self.folder, self.row, self.stack = folder, row, stack
        self.provider = Provider()
        server = Controller(self.provider, "127.0.0.1", 8025, server_hostname="main.example", ready_timeout=PATIENCE_S)
        call_inside(row.space("gw"), server.start)
        stack.callback(server.stop)
        self.start("hq", "init", "hq", "--shared", "--address", row.host("hq")).communicate()
        (folder / "hq/cluster.toml").write_text(CLUSTER)
        for name in ("b1", "gw"):
            self.start(name, "init", name, "--from", "hq", "--address", row.host(name)).communicate()
        self.nodes = {name: self.start(name, "run", "--config", name) for name in NAMES}
        wait_until(lambda: "b1 -> hq -> gw -> main" in self.run("routes"), PATIENCE_S, "the branch has a path")

    def start(self, name, *words):
        command = [*self.row.inside(name), sys.executable, "-m", "smtp_edge.cli", *words]
        process = subprocess.Popen(
            command, cwd=self.folder, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True
        )
        self.stack.enter_context(process)
        self.stack.callback(process.kill)
        return process

    def run(self, *words, at="b1"):
        return self.start(at, *words, "--config", at).communicate(timeout=PATIENCE_S)[0]

    def submit(self, ended):
        enter(self.row.space("b1"))
        for number in range(10_000):
            with suppress(OSError), smtplib.SMTP(self.row.host("b1"), 2525, "app.example.org") as client:
                client.sendmail("shop@example.org", f"ann@d{number}.example", "Subject: Hello\r\n\r\nHello\r\n")
            if ended.wait(0.3):
                return


def compare_forecast(mesh, page, view, name, down):
    """Check that the question before a drain has the statements of `what-if`, with rates that differ little."""
    page.evaluate("view => { location.hash = `#/${view}`; }", view)
    page.get_by_role("button", name=f"Drain: {name}").click()
    notices = page.get_by_role("dialog").locator(".notice")
    expect(notices.last).to_contain_text("no way out")
    shown = " ".join(notices.all_inner_texts()).lower()
    said = " ".join(f"{line}." for line in re.findall(r"(?m)^after: (.*)", mesh.run("what-if", "--down", down)))
    page.keyboard.press("Escape")
    rate = re.compile(r"\d+\.\d")
    assert rate.sub("N", shown) == rate.sub("N", said)
    assert float(rate.findall(shown)[0]) == pytest.approx(float(rate.findall(said)[0]), rel=0.4)


def visit(mesh, page):
    main = page.locator("main")

    def show_tile(title):
        page.evaluate("location.hash = '#/overview'")
        return main.locator(".tile", has_text=title)

    expect(show_tile("Delivered")).to_contain_text("unknown")
    (detour,) = re.findall(r"this node (sends mail through .*)", mesh.run("routes"))
    expect(main.locator(".detours")).to_contain_text(f"b1 {detour}.")
    wait_until(lambda: "would have to wait" in mesh.run("what-if", "--down", "hq"), PATIENCE_S, "the load is known")
    compare_forecast(mesh, page, "nodes", "hq", "hq")
    compare_forecast(mesh, page, "provider?name=main", "main", "main")

    mesh.provider.reply = "451 4.3.0 Internal server error"
    expect(show_tile("Providers")).to_contain_text("0 of 1")
    expect(main.get_by_role("group", name="Tier 1")).to_contain_text("refusing mail")
    assert re.search(r"(?m)^main +refusing", mesh.run("host", "list", at="gw"))
    assert re.search(r"(?m)^main +refusing", mesh.run("routes"))
    assert re.search(r"(?m)^main +refusing mail +gw", mesh.run("host", "list"))

    for name in NAMES:
        mesh.run("node", "drain", at=name)
    expect(show_tile("Nodes")).to_contain_text("0 of 3")
    expect(main.get_by_role("region", name="Findings")).to_contain_text("no node accepts mail: b1, gw and hq")
    health = json.loads(mesh.run("health", "--everywhere", "--json"))
    assert (health["status"], "all-drained" in [item["cause"] for item in health["findings"]]) == ("CRITICAL", True)
    expect(main).to_contain_text("hq: draining, by")

    mesh.nodes["gw"].terminate()
    expect(show_tile("Providers")).to_contain_text("0 of 1can take mail; no node reaches main")
    assert re.search(r"(?m)^main +has no reachable node", mesh.run("host", "list"))


def browse(mesh, address):
    enter(mesh.row.space("b1"))
    with sync_playwright() as playwright:
        page = launch(playwright).new_page()
        mistakes = []
        page.on("pageerror", mistakes.append)
        page.set_default_timeout(1000 * PATIENCE_S)
        expect.set_options(timeout=1000 * PATIENCE_S)
        page.goto(address)
        visit(mesh, page)
        assert mistakes == []


def test_each_verdict_of_the_console_is_that_of_a_command(folder):
    if reason := unavailable():
        pytest.skip(reason)
    with Row(NAMES) as row, ExitStack() as stack:
        mesh = Mesh(folder, row, stack)
        address = mesh.start("b1", "web", "--config", "b1").stdout.readline().strip()
        threads = stack.enter_context(ThreadPoolExecutor(2))
        ended = threading.Event()
        stack.callback(ended.set)
        threads.submit(mesh.submit, ended)
        threads.submit(browse, mesh, address).result()
