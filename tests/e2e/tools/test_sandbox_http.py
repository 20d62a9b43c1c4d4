"""One sandbox for a whole suite: its calls by HTTP from Python and Node, and the buttons of its console."""

import contextlib
import http.client
import json
import os
import random
import re
import shutil
import smtplib
import ssl
import subprocess
import sys
from pathlib import Path
from urllib.parse import urlsplit

import pytest
from playwright.sync_api import expect, sync_playwright

from smtp_edge.testing.ports import find_port
from tests.conftest import PEERS
from tests.e2e.support.sandboxes import SANDBOX, call, post, request, start
from tests.repository.pages import BLOCKS
from tests.support.processes import namespaces
from tests.support.processes.browser import CHROMIUM, launch
from tests.support.processes.provider_faults import send

TOKEN = "token-of-ci"
NODEMAILER = PEERS / "node-nodemailer" / "usr" / "share" / "nodejs" / "nodemailer"
SUITE = Path(__file__).with_name("sandbox_suite.mjs")
COMPOSE = Path(__file__).parents[3] / "deploy" / "compose"
BY_USER = """
listener = [
  { allow_networks = ["198.51.100.0/24"] },
  { name = "submission", tls = "starttls", certificate = "tls.pem", auth_users = "users", auth_required = true },
]
smart_host = [{ name = "main", host = "smtp.a.example" }, { name = "second", host = "smtp.b.example" }]
route = [{ name = "billing", users = ["billing"], via = ["second"] }, { via = ["main"] }]
"""
needs_node = pytest.mark.skipif(not (shutil.which("node") and NODEMAILER.exists()), reason="needs node and nodemailer")


@contextlib.contextmanager
def start_and_wait(*options):
    with start(*options) as (name, _):
        yield call(name, "info", "--timeout=90s")


@pytest.fixture(scope="module")
def shared():
    with start_and_wait(f"--token={TOKEN}") as info:
        yield info


@pytest.fixture
def box(shared):
    assert post(shared, "reset") == {"done": "reset"}
    return shared


@contextlib.contextmanager
def begin_wait(box):
    url = urlsplit(box["control"])
    with contextlib.closing(http.client.HTTPConnection(url.netloc, timeout=120)) as connection:
        connection.request("POST", f"{url.path}/wait-for")
        post(box, "info")  # its answer shows that the earlier request has arrived
        yield connection


def test_a_reset_leaves_only_the_addresses(box):
    post(box, "send", to="ann@example.org", subject="read")
    assert post(box, "wait-for")["subject"] == "read"
    post(box, "degrade", target="main", error_rate=1)
    post(box, "kill", target="second")
    post(box, "block", target="mx1", provider="mx")
    assert post(box, "send", to="ann@example.org", subject="queued")["queue_id"]
    post(box, "kill", target="mx2")
    with begin_wait(box) as waiting:
        call(box["name"], "reset")
        assert json.load(waiting.getresponse()) == {"error": "the sandbox was reset during the wait"}
    assert post(box, "info") == box
    assert "No mail waits at any node" in post(box, "wait-for", timeout_s=0)["error"]
    assert post(box, "mail") == {"mail": []}
    with begin_wait(box):
        pass  # a wait whose client has left must not use up the next message
    with smtplib.SMTP(box["host"], box["port"], "client.test") as client:
        client.login("anybody", "anything")
        client.sendmail("shop@example.org", "ann@example.org", "Subject: new\r\n\r\n")
    mail = post(box, "wait-for")
    assert (mail["subject"], mail["provider"], mail["unmet_faults"]) == ("new", "main", [])


KILL = b'{"target": "main"}'
REFUSALS = {
    "no token": ("sandbox/kill", KILL, {}, 403),
    "a wrong token": ("wrong/sandbox/kill", KILL, {}, 403),
    "a foreign origin": (f"{TOKEN}/sandbox/kill", KILL, {"Origin": "http://other.example"}, 403),
    "a foreign host": (f"{TOKEN}/sandbox/kill", KILL, {"Host": "other.example"}, 403),
    "a form": (f"{TOKEN}/sandbox/kill", KILL, {"Content-Type": "text/plain"}, 415),
    "an oversized body": (f"{TOKEN}/sandbox/kill", KILL + b" " * 70_000, {}, 413),
    "a GET": (f"{TOKEN}/sandbox/reset", None, {}, 405),
    "a command": (f"{TOKEN}/sandbox/run", b'{"target": "mx1"}', {}, 404),
    "a file": (f"{TOKEN}/sandbox/send", b'{"to": "ann@example.org", "file": "node.toml"}', {}, 400),
    "two lines": (f"{TOKEN}/sandbox/send", b'{"to": "ann@example.org", "subject": "a\\nBcc: b"}', {}, 400),
    "no address": (f"{TOKEN}/sandbox/send", b'{"to": "ann@"}', {}, 400),
    "a query": (f"{TOKEN}/sandbox/wait-for?to=ann", b"", {}, 400),
    "no JSON": (f"{TOKEN}/sandbox/kill", b"[" * 9000, {}, 400),
    "a wrong type": (f"{TOKEN}/sandbox/hang", b'{"target": "main", "share": "all"}', {}, 400),
    "a percentage": (f"{TOKEN}/sandbox/degrade", b'{"target": "main", "error_rate": 30}', {}, 400),
}


def test_a_refused_request_changes_nothing(box):
    for name, (path, body, headers, status) in REFUSALS.items():
        assert request(f"http://{urlsplit(box['control']).netloc}/{path}", body, **headers)[0] == status, name
    assert post(box, "info") == box
    assert post(box, "mail") == {"mail": []}


def test_a_wait_fails_after_a_route_by_user_was_bypassed_but_not_at_the_right_listener(tmp_path):
    (tmp_path / "cluster.toml").write_text(BY_USER)
    port = find_port(set())
    node_port = find_port({port})
    options = [
        f"--listener-port=submission={port}",
        f"--listener-port=mx1/submission={node_port}",
        "--allow-host=a,Box",
    ]
    with start_and_wait(tmp_path / "cluster.toml", "--nodes=1", *options) as box:
        send((box["host"], box["port"]))
        assert "matters to [[route]] billing: send to the port" in post(box, "wait-for")["error"]
        assert call(box["name"], "wait-for", "--accept-doubts")["provider"] == "main"
        post(box, "reset")
        with smtplib.SMTP("127.0.0.1", port, "client.test") as client:
            client.starttls(context=ssl.create_default_context(cafile=box["ca_file"]))
            client.login("billing", "anything")
            client.sendmail("shop@example.org", "ann@example.org", "Subject: invoice\r\n\r\n")
        assert post(box, "wait-for")["provider"] == "second"
        with contextlib.closing(smtplib.SMTP("127.0.0.1", node_port, "client.test")) as client:
            client.ehlo()
            client.docmd("STARTTLS")
            ssl.create_default_context(cadata=box["ca_pem"]).wrap_socket(client.sock, server_hostname="box").close()
        post(box, "send", to="ann@example.org", user="billing")
        assert post(box, "wait-for")["provider"] == "second"


def test_a_wait_fails_if_a_sink_that_may_route_is_left_out():
    with start_and_wait("--nodes=1", '--settings=sink = [{ use = "absent:Router" }]') as box:
        post(box, "send", to="ann@example.org")
        assert "--sinks NAME" in post(box, "wait-for")["error"]
        assert post(box, "wait-for", accept_doubts=True)["provider"] == "main"


@pytest.mark.skipif(CHROMIUM is None, reason="needs Debian's chromium")
def test_two_clicks_show_a_detour_in_the_graph(box):
    with sync_playwright() as playwright, contextlib.closing(launch(playwright)) as browser:
        page = browser.new_page()
        page.goto(box["console"])
        for name in ("Send mail", "Break link"):
            page.get_by_role("button", name=name).click()
        detour = "mx2 sends mail through mx1, because its own link to main is down"
        expect(page.get_by_text(detour)).to_be_visible(timeout=60_000)
        for name, opposite in (("Mend link", "Break link"), ("Break provider", "Mend provider")):
            page.get_by_role("button", name=name).click()
            page.get_by_role("button", name=opposite).wait_for()
        assert post(box, "wait-for", provider="second")["provider"] == "second"
        post(box, "send", to="ann@example.org", subject="after the fault")  # the page's mail may predate it
        mail = post(box, "wait-for", subject="after the fault")
        assert (mail["provider"], mail["unmet_faults"]) == ("second", [])


@pytest.mark.skipif(CHROMIUM is None, reason="needs Debian's chromium")
def test_the_console_shows_mail_as_text_and_charts_only_its_minutes(box):
    markup = '<img src="http://127.0.0.1:9/pixel.png"><script>alert(1)</script>'
    with smtplib.SMTP(box["host"], box["port"], "client.test") as client:
        client.sendmail(
            "shop@example.org", "ann@example.org", f"Subject: {markup}\nContent-Type: text/html\n\n{markup}"
        )
    post(box, "wait-for")
    with sync_playwright() as playwright, contextlib.closing(launch(playwright)) as browser:
        page = browser.new_page()
        fetched = set()
        page.on("request", lambda asked: fetched.add(urlsplit(asked.url).netloc))
        page.goto(box["console"])
        page.get_by_role("link", name="Mail", exact=True).click()
        page.get_by_role("link", name=markup).click()
        expect(page.get_by_label("Text", exact=True)).to_have_text(markup, timeout=60_000)
        expect(page.get_by_label("Content")).to_contain_text("main, through mx1")
        assert page.locator("main img, main script").count() == 0
        assert fetched == {urlsplit(box["console"]).netloc}
        with page.expect_response("**/charts?*") as answer:
            page.get_by_role("link", name="Charts").click()
        charts = answer.value.json()["result"]
        assert (charts["step_s"], len(charts["starts_s"])) == (60, 10)
        post(box, "kill", target="mx2")
        expect(page.get_by_text("This view is incomplete")).to_be_visible(timeout=60_000)
        page.get_by_role("link", name="Mail", exact=True).click()
        expect(page.get_by_role("link", name=markup)).to_be_visible(timeout=60_000)
        expect(page.get_by_text("This view is incomplete")).to_be_hidden()


@pytest.mark.skipif(bool(namespaces.unavailable()), reason="needs network namespaces")
def test_the_compose_example_passes_from_another_network_namespace(tmp_path):
    compose = (COMPOSE / "sandbox.yaml").read_text().replace('"', "")
    options = re.search(r"command: \[sandbox, (.*)\]", compose)[1].split(", ")
    environment = dict(re.findall(r"(\w*SANDBOX\w*): ([^,}]+)", compose))
    with namespaces.Row(["box", "app"]) as row, contextlib.ExitStack() as stack:
        command = [*row.inside("box"), *SANDBOX, *options, "--json"]
        variables = os.environ | environment
        process = stack.enter_context(subprocess.Popen(command, env=variables, stdout=subprocess.PIPE))
        stack.callback(process.terminate)
        assert json.loads(process.stdout.readline())["host"] == "127.0.0.1"
        (tmp_path / "hosts").write_text(f"{row.host('box')} sandbox\n")
        script = f"mount --bind {tmp_path}/hosts /etc/hosts && {sys.executable} {COMPOSE}/sandbox_test.py"
        variables = {"PATH": os.environ["PATH"], **environment}
        subprocess.run(
            [*row.inside("app"), "unshare", "-m", "sh", "-c", script], env=variables, check=True, timeout=300
        )

        def ask(token=TOKEN, **headers):
            url = f"http://{row.host('box')}:8025/{token}/sandbox/info"
            return namespaces.call_inside(row.space("app"), lambda: request(url, None, **headers))

        info = json.loads(ask()[1])
        assert info["host"] == row.host("box")
        assert "PRIVATE" not in info["ca_pem"]
        assert b"--allow-host" in ask(Host="other:8025")[1]
        assert ask(Host="sandbox:8025", Origin="http://other:8025")[0] == ask("wrong")[0] == 403


def run_node(folder, script, **variables):
    (folder / "node_modules").symlink_to(NODEMAILER.parent)
    (folder / "suite.mjs").write_text(script)
    command = ["node", "--test-reporter=tap", "suite.mjs"]
    done = subprocess.run(command, cwd=folder, env=os.environ | variables, capture_output=True, text=True, timeout=900)
    print(done.stdout, done.stderr)
    return done.stdout


@needs_node
def test_the_example_of_the_manual_passes(shared, tmp_path):
    (example,) = [block.text for block in BLOCKS if (block.page, block.language) == ("testing-failover", "js")]
    script = example.replace("127.0.0.1:8025", urlsplit(shared["control"]).netloc)
    assert "# pass 1\n# fail 0" in run_node(tmp_path, script)


@needs_node
@pytest.mark.release
@pytest.mark.parametrize("seed", range(3))
def test_ten_tests_pass_in_any_order(shared, tmp_path, seed):
    order = str(random.Random(seed).sample(range(10), 10))
    assert "# pass 10\n" in run_node(tmp_path, SUITE.read_text(), CONTROL=shared["control"], ORDER=order)


@needs_node
@pytest.mark.release
def test_each_failover_test_fails_without_its_second_provider(tmp_path):
    with start_and_wait('--settings=route = [{ via = ["main"] }]') as box:
        order = str(list(range(10)))
        output = run_node(tmp_path, SUITE.read_text(), CONTROL=box["control"], ORDER=order, WITHOUT_SECOND="1")
    assert "# pass 0\n# fail 4" in output
    assert output.count("no further mail") == 4
