"""The fixture `smtp_cluster`, as the tests of an application use it."""

import asyncio
import json
import os
import re
import smtplib
import subprocess
import sys
from pathlib import Path

import aiosmtplib
import pytest

from smtp_edge.testing import ClusterError, FailoverWarning
from tests.support.processes.provider_faults import FAULTS, list_processes_in, send
from tests.support.processes.scene import wait_until

EVERYTHING = Path(__file__).parents[2] / "unit" / "smtp_edge" / "testing" / "everything.toml"
PYTEST = [sys.executable, "-B", "-m", "pytest", "-qs", "-p", "no:asyncio", "-p", "no:cacheprovider"]


@pytest.mark.smtp_cluster(nodes=1)
@pytest.mark.parametrize("fault", FAULTS)
def test_each_test_begins_afresh_and_its_fault_moves_the_mail(smtp_cluster, fault):
    method, arguments, provider = FAULTS[fault]
    assert (smtp_cluster.mail, smtp_cluster.routes()["default"]["main"].state) == ([], "up")
    getattr(smtp_cluster.provider("main"), method)(*arguments)
    send(smtp_cluster.address)
    assert smtp_cluster.wait_for(timeout_s=90).provider == provider


@pytest.mark.smtp_cluster(nodes=1, settings='smart_host = [{ name = "second", cost = 0 }]')
def test_among_equal_providers_the_next_message_meets_a_new_fault(smtp_cluster):
    for name in ("main", "main", "main", "second", "second", "second"):
        smtp_cluster.provider(name).delay_replies(0.01)
        assert smtp_cluster.unmet_faults == [name]
        send(smtp_cluster.address)
        assert smtp_cluster.wait_for().provider == name
        assert smtp_cluster.unmet_faults == []
        smtp_cluster.provider(name).recover()


@pytest.mark.smtp_cluster(nodes=1, settings='smart_host = [{ name = "second", protocol = "graph" }]')
def test_an_api_gets_only_the_mail_that_it_can_take_and_the_wait_says_why(smtp_cluster):
    smtp_cluster.provider("main").kill()
    with smtplib.SMTP(*smtp_cluster.address, "client.test") as client:
        for recipient in ("bob@example.org", "ann@example.org"):
            client.sendmail("shop@example.org", recipient, "To: ann@example.org\r\n\r\ntext")
    assert smtp_cluster.wait_for().recipients == ["ann@example.org"]

    wait_until(lambda: "everybody in To and Cc" in explain(smtp_cluster), 60, "the timeout names the rule")


def test_a_broken_link_is_met_only_by_the_mail_of_its_node(smtp_cluster):
    smtp_cluster.node("mx2").block("main")
    for node, unmet in (("mx1", ["main"]), ("mx2", [])):
        send(smtp_cluster.node(node).address)
        mail = smtp_cluster.wait_for()
        assert (mail.node, mail.provider, smtp_cluster.unmet_faults) == ("mx1", "main", unmet)
    smtp_cluster.node("mx2").unblock("main")
    wait_until(lambda: smtp_cluster.node("mx2").routes()["default"]["main"].state == "up", 60, "the link works")


BY_LISTENER = """
listener = [{ name = "smtp" }, { name = "bulk", allow_networks = ["127.0.0.1"] }]
route = [{ name = "news", listeners = ["bulk"], via = ["second"] }]
"""


@pytest.mark.smtp_cluster(nodes=1, settings=BY_LISTENER)
def test_only_the_address_without_a_name_warns_of_a_route_by_listener(smtp_cluster):
    named = [smtp_cluster.listener(name) for name in ("smtp", "bulk")]
    with pytest.warns(FailoverWarning, match="matters to ..route.. news: take `listener"):
        assert smtp_cluster.address in named


def explain(smtp_cluster):
    with pytest.raises(TimeoutError) as caught:
        smtp_cluster.wait_for(timeout_s=0)
    return " ".join(str(caught.value).split())


ONLY_MAIN = 'sink = [{ use = "transport", with = { tables = "static:smtp:[a]", hosts = { "[a]" = "main" } } }]'


@pytest.mark.smtp_cluster(nodes=1, settings=ONLY_MAIN)
def test_a_wait_says_that_a_table_keeps_mail_from_failing_over(smtp_cluster):
    smtp_cluster.provider("main").kill()
    send(smtp_cluster.address)
    words = "only the hops that its route, a transport table"
    wait_until(lambda: words in explain(smtp_cluster), 60, "the timeout names it")


def test_the_death_of_a_node_is_unmet_until_the_application_tries_that_node(smtp_cluster):
    node = smtp_cluster.node("mx1")
    smtplib.SMTP(*node.address, "client.test").quit()
    node.kill()
    send(smtp_cluster.address)
    smtp_cluster.wait_for()
    assert smtp_cluster.unmet_faults == ["mx1"]
    with pytest.warns(FailoverWarning, match="never tried the dead node mx1"):
        smtp_cluster.check_faults()
    with pytest.raises(ConnectionRefusedError):
        send(node.address)
    assert smtp_cluster.unmet_faults == []


@pytest.mark.filterwarnings("error::smtp_edge.testing.FailoverWarning")
def test_an_application_whose_open_connection_dies_with_its_node_gets_no_warning(smtp_cluster):
    node = smtp_cluster.node("mx1")
    with smtplib.SMTP(*node.address, "client.test") as pooled:
        node.kill()
        with pytest.raises(smtplib.SMTPServerDisconnected):
            pooled.noop()
    send(smtp_cluster.node("mx2").address)
    smtp_cluster.wait_for()
    smtp_cluster.check_faults()


def test_waiting_mail_survives_a_kill_of_its_node_but_not_the_loss_of_its_disk(smtp_cluster):
    for provider in smtp_cluster.providers.values():
        provider.kill()
    smtp_cluster.node("mx2").stop()
    node = smtp_cluster.node()
    for fault in ("destroy", "kill"):
        send(node.address, subject=fault)
        getattr(node, fault)()
        assert node.name not in smtp_cluster.unmet_faults
        node.restart()
    assert "waiting=1 " in node.run("health").stdout
    smtp_cluster.provider("main").recover()
    assert smtp_cluster.wait_for().subject == "kill"


@pytest.mark.smtp_cluster(nodes=1)
async def test_a_wait_without_await_is_a_mistake(smtp_cluster):
    assert smtp_cluster.wait_for("never@example.org")
    with pytest.raises(ClusterError, match="needs `await`"):
        smtp_cluster.check_waits()


@pytest.mark.smtp_cluster(nodes=1)
async def test_a_wait_lets_other_tasks_run_and_returns_a_message_once_for_each_recipient(smtp_cluster):
    host, port = smtp_cluster.address
    to = ["ann@example.org", "bob@example.org"]
    data = "Subject: [Shop] =?utf-8?q?Gr=C3=BC=C3=9Fe?=\n\ncode 4711\n"
    sending = asyncio.create_task(aiosmtplib.send(data, sender="a@b.example", recipients=to, hostname=host, port=port))
    mail = await smtp_cluster.wait_for("ANN@example.org", subject="[Shop] *")
    await sending
    assert (mail.subject, mail.text, mail.node, mail.recipients) == ("[Shop] Grüße", "code 4711\n", "mx1", to)
    for wrong in ({"to": "ann@*"}, {"sender": "b@*"}, {"subject": "S *"}, {"provider": "second"}):
        with pytest.raises(TimeoutError, match="no further mail to"):
            await smtp_cluster.wait_for(**wrong, timeout_s=0)
    assert await smtp_cluster.wait_for("bob@*") is mail
    with pytest.raises(ClusterError, match="no provider 'third'; there are: main, second, mx"):
        smtp_cluster.provider("third")
    with pytest.raises(ClusterError, match="sessions with mx have no stage 'auth'"):
        smtp_cluster.provider("mx").hang(at="auth")


@pytest.mark.smtp_cluster(settings='canary = { to = "c@a.test", from = "c@b.test", interval_s = 1, timeout_s = 2 }')
def test_canaries_find_a_provider_that_swallows_mail(smtp_cluster):
    def is_proven():
        """A host that has never delivered a canary is not set aside."""
        return any(re.search(r"canary\.arrived +host=main ", node.log) for node in smtp_cluster.nodes.values())

    wait_until(is_proven, 60, "a canary arrives through main")
    smtp_cluster.provider("main").swallow()
    wait_until(lambda: smtp_cluster.routes()["default"]["second"].verdict == "chosen", 90, "main is set aside")
    assert (smtp_cluster.mail, smtp_cluster.unmet_faults) == ([], ["main"])
    send(smtp_cluster.address)
    assert smtp_cluster.wait_for().provider == "second"


def test_a_late_message_is_listed_only_when_it_has_arrived(smtp_cluster):
    smtp_cluster.provider("main").deliver_late(3600)
    send(smtp_cluster.address)
    wait_until(lambda: not smtp_cluster.unmet_faults, 60, "main has taken the message")
    smtp_cluster.provider("main").deliver_late(0.2)
    send(smtp_cluster.address)
    assert [smtp_cluster.wait_for()] == smtp_cluster.mail


def test_no_process_or_file_outlives_a_pytest_that_is_killed(tmp_path):
    (tmp_path / "test_it.py").write_text("def test_it(smtp_cluster): input(f'{smtp_cluster.folder.parent}\\n')")
    with subprocess.Popen(PYTEST, cwd=tmp_path, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as running:
        folder = Path(running.stdout.readline().strip())
        assert len(list_processes_in(folder)) >= 7
        running.kill()
    wait_until(lambda: not list_processes_in(folder) and not folder.exists(), 60, "all is gone")


USES_EVERYTHING = f"""
import pytest, smtplib, ssl

@pytest.mark.smtp_cluster({str(EVERYTHING)!r})
def test_it(smtp_cluster):
    print("FOLDER", smtp_cluster.folder.parent)
    exits = {{f"ann@{{name}}.example": name for name in smtp_cluster.providers}} | {{"ann@table.example": "mx"}}
    with smtplib.SMTP(*smtp_cluster.listener("submission"), "client.test") as client:
        client.starttls(context=ssl.create_default_context(cafile=smtp_cluster.ca_file))
        client.login("shop", "anything")
        for address in (*exits, "ann@[192.0.2.1]", "ann@[IPv6:2001:db8::1]"):
            client.sendmail("shop@example.org", address, "From: shop@example.org\\r\\n\\r\\ntext")
    for address, name in exits.items():
        mail = smtp_cluster.wait_for(address)
        assert mail.provider == name and "Example Ltd" in mail.text and mail.message["DKIM-Signature"]
    for _ in range(2):
        assert b"Status: 5.4.4" in smtp_cluster.wait_for("shop@example.org", sender="").data
    with pytest.warns(match="route.. ses"):
        assert smtp_cluster.address == smtp_cluster.listener("smtp")
"""


@pytest.mark.peer("strace")
@pytest.mark.skipif(os.geteuid() != 0, reason="a network namespace needs root")
def test_a_file_with_every_feature_reaches_and_writes_nothing_outside(tmp_path):
    (tmp_path / "test_it.py").write_text(USES_EVERYTHING)
    calls = "connect,bind,getsockname,sendto,sendmsg,sendmmsg,openat,mkdir,execve"
    strace = ["strace", "-f", "--seccomp-bpf", "-s0", "-e", calls, "-o", tmp_path / "trace"]
    command = ["unshare", "-n", "sh", "-c", 'ip link set lo up && exec "$@"', "sh", *strace, *PYTEST]
    proxies = dict.fromkeys(("https_proxy", "grpc_proxy"), "http://192.0.2.8:3128")
    environment = os.environ | proxies | {"PYTHONDONTWRITEBYTECODE": "1", "NOTIFY_SOCKET": "/outside/systemd"}
    done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=600)
    assert "1 passed, 1 warning" in done.stdout, done.stdout + done.stderr
    folder = re.search(r"FOLDER (\S+)", done.stdout)[1]
    trace = (tmp_path / "trace").read_text()
    of_pytest = trace.split()[0] + " "
    trace = "\n".join(line for line in trace.splitlines() if not line.startswith(of_pytest))
    connects = "\n".join(re.findall(r" connect\(.*", trace))
    sends = "\n".join(re.findall(r" send\w+\(.*", trace))
    own_ports = re.findall(r"(?:bind|getsockname).*htons\((\d+)\)", trace)
    assert set(re.findall(r"htons\((\d+)\)", connects)) <= set(own_ports)
    assert set(re.findall(r'inet_\w+\(.*?"(?:::ffff:)?(.*?)"', connects + sends)) == {"127.0.0.1"}
    trace = re.sub(r'.*"/dev/shm", \S*O_TMPFILE.*', "", trace)  # a file in memory without a name, as of memfd_create
    paths = re.findall(r'(?:sun_path=|mkdir\()"(.*?)"', trace) + re.findall(r'"(.*?)", O_(?:WRONLY|RDWR)', trace)
    assert {path for path in paths if not path.startswith(folder)} <= {os.devnull}
    assert not re.findall(r'.*/outside[/."].*', trace)


@pytest.mark.smtp_cluster(settings='smart_host = [{ name = "main", limits = ["4/second"] }]')
def test_what_if_leaves_half_of_a_rate_to_the_survivor_of_two_nodes(smtp_cluster):
    def forecast(*options):
        answer = smtp_cluster.node().run("what-if", "--down=second", "--load=9/s", "--json", *options).stdout
        return json.loads(answer)["classes"][0]["then"]["delivered_mps"]

    half = pytest.approx(forecast() / 2, abs=0.01)
    wait_until(lambda: forecast("--down=mx2") == half, 30, "the news that mx2 uses the account too")


@pytest.mark.smtp_cluster(
    nodes={"branch": [], "gw": []},
    settings='smart_host = [{ name = "main", reached_by = ["gw"] }, { name = "second", reached_by = ["gw"] }]',
)
def test_mail_leaves_from_the_node_that_reached_by_names(smtp_cluster):
    smtp_cluster.node("branch").run("send", "ann@example.org")
    mail = smtp_cluster.wait_for()
    assert (mail.provider, mail.node) == ("main", "gw")
