"""Routing by a sink's file and by a transport table at running nodes, and the tutorial of docs/sinks.md."""

import contextlib
import itertools
import json
import os
import secrets
import shlex
import smtplib
import subprocess
import sys
from pathlib import Path

import pytest

from smtp_edge.testing import HostReply, SmtpCluster
from smtp_edge.testing.admin_calls import AdminCalls
from smtp_edge.testing.fixture.values import Request
from tests.support.processes.provider_faults import send
from tests.support.processes.scene import wait_until
from tests.unit.smtp_edge.sinks.page import block

HOSTS = """
listener = [{ allow_networks = ["127.0.0.1"] }]
smart_host = [
  { name = "a", host = "a.example" }, { name = "b", host = "b.example" }, { name = "c", host = "c.example" },
]
route = [{ via = ["a"] }]
"""
CODE = """from smtp_edge.sinks.api import *
class Own(Sink):
    async def route(self, delivery):
        return Route((NextHop({}),))
"""
TRANSPORT = """[[sink]]
use = "transport"
with.tables = "texthash:transport"
with.sender_tables = "inline:{<>=c:,news@example.org=b:}"
with.hosts = { "b:" = "b", "c:" = "c", "both:" = ["c", "b"] }
"""
TABLE = """
b.example b:
.b.example c:
boss@b.example c:
both.example both:
direct.example smtp:
usual@both.example :
gone.example error:5.1.6 has moved
"""


@pytest.fixture
def start(tmp_path, _smtp_cluster_launcher):
    def start(text, *sinks, hosts=HOSTS, nodes=1):
        (tmp_path / "cluster.toml").write_text(hosts + text)
        return SmtpCluster(_smtp_cluster_launcher, Request(tmp_path / "cluster.toml", nodes, sinks, "", {}, []))

    yield start
    _smtp_cluster_launcher.call("close")


@pytest.mark.release
def test_the_tutorial_works_as_it_stands(tmp_path):
    (tmp_path / "alarms.py").write_text(block("python", "# alarms.py"))
    (tmp_path / "cluster.toml").write_text(block("toml", "beside alarms.py"))
    (tmp_path / "test_alarms.py").write_text(block("python", "smtp_cluster"))
    script = "trap 'kill $! || :' EXIT\n" + block("sh", "sinks try") + "trap - EXIT; wait; pytest -p no:asyncio"
    script = script.replace("sandbox info", "sandbox info --timeout=90s").replace(" &", " --listen=127.0.0.1:0 &")
    own = {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}", "SMTPMESH_SANDBOX": secrets.token_hex(4)}
    done = subprocess.run(
        ["sh", "-ec", script], cwd=tmp_path, env=os.environ | own, capture_output=True, text=True, timeout=300
    )
    for text in ("names host:premium, then host:main", "relayed to smart host premium", "1 passed in"):
        assert text in done.stdout, done.stdout + done.stderr
    assert "these sinks can reach real servers: Alarms" in done.stdout


def test_the_second_node_avoids_a_host_that_has_throttled_the_first(tmp_path, start):
    def take(node, to):
        send(cluster.node(node).address, to)
        return cluster.wait_for(to).provider

    (tmp_path / "learner.py").write_text(block("python", "# learner.py"))
    hosts = HOSTS.replace('["a"]', '["a", "b"]').replace('"b.example"', '"b.example", cost = 10')
    cluster = start('sink = [{ use = "./learner.py:Learner" }]', "Learner", hosts=hosts, nodes=2)
    with smtplib.SMTP(*cluster.node("mx2").address) as client, pytest.raises(smtplib.SMTPRecipientsRefused):
        client.sendmail("a@big.example.hints.invalid", "anybody@hints.invalid", b"Subject: forged\r\n\r\n")
    assert take("mx2", "before@big.example") == "a"
    cluster.provider("a").answer(HostReply("451 4.7.28 Try again later", recipient="first@big.example"))
    send(cluster.node("mx1").address, "first@big.example")
    first = cluster.wait_for("first@big.example")
    assert (first.node, first.provider) == ("mx1", "b")
    numbers = itertools.count()  # the host would take all of this mail
    wait_until(lambda: take("mx2", f"u{next(numbers)}@big.example") == "b", 60, "the second node avoids the host")
    assert take("mx2", "ann@small.example") == "a"
    assert not [mail for mail in cluster.mail if "hints" in mail.sender or not mail.sender]


def test_a_reload_takes_new_code_and_keeps_the_old_sink_after_a_mistake(tmp_path, start):
    file = tmp_path / "own.py"
    file.write_text(CODE.format('"c"'))
    cluster = start('sink = [{ use = "./own.py:Own" }]', "Own")
    node = cluster.node()
    queue_id = json.loads(node.run("send", "ann@example.org", "--json").stdout)["queue_id"]
    wait_until(lambda: "did you mean host:c?" in node.run("why", queue_id, "--json").stdout, 60, "why suggests it")
    file.write_text(CODE.format('"host:c"'))
    assert "sink[Own] (code)" in node.run("reload").stdout
    assert cluster.wait_for().provider == "c"
    _, *trial = shlex.split(node.run("explain", "ann@example.org").stdout.splitlines()[-1])
    assert node.run(*trial).stdout == "ann@example.org: sink Own names host:c\n"
    for damage in (lambda: file.write_text(")"), lambda: file.write_text(""), file.unlink):
        damage()
        refused = node.run("reload")
        assert refused.returncode != 0
        assert (refused.stdout + refused.stderr).count(str(file)) == 1
        send(cluster.address)
        assert cluster.wait_for().provider == "c"


def test_explain_names_the_host_that_the_mail_of_a_table_takes(tmp_path, start):
    def explain(address, sender="shop@example.org"):
        return calls.call("mx1", "Explain", address=address, sender=sender).chosen

    (tmp_path / "transport").write_text(TABLE)
    cluster = start(TRANSPORT)
    with contextlib.closing(AdminCalls({"mx1": f"unix:{cluster.node().config.parent}/admin.sock"}, 60)) as calls:
        taken = []
        for domain in ("b.example", "sub.b.example", "both.example", "direct.example", "other.example"):
            for name in ("ann", "boss", "BOSS", "usual"):
                chosen = explain(f"{name}@{domain}")
                send(cluster.address, f"{name}@{domain}")
                taken.append(cluster.wait_for().provider)
                assert chosen == (f"mx:{domain}" if taken[-1] == "mx" else f"host:{taken[-1]}")
        assert " ".join(taken) == "b c c b c c c c c c c a mx mx mx mx a a a a"
        by_sender = [explain("ann@other.example", sender) for sender in ("", "<>", "news@example.org")]
        assert by_sender == ["host:a", "host:c", "host:b"]
        cluster.node().run("host", "drain", "c")
        assert explain("ann@both.example") == "host:b"
    refused = cluster.node().run("explain", "ann@gone.example").stdout
    assert refused.endswith("sink transport refuses the mail: 5.1.6 has moved\nnext hop: none\n")
