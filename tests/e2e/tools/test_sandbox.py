"""`smtpmesh sandbox`, as a newcomer and as a test in another language use it."""

import contextlib
import itertools
import json
import re
import shlex
import signal
import smtplib
import subprocess
import urllib.request
from pathlib import Path

from click.testing import CliRunner

from smtp_edge.cli import cli
from tests.e2e.support.sandboxes import SANDBOX, call, start
from tests.support.processes.provider_faults import list_processes_in, send
from tests.support.processes.scene import wait_until


def wait_until_gone(info):
    folder = Path(info["ca_file"]).parents[2]
    wait_until(lambda: not list_processes_in(folder) and not folder.exists(), 60, "all is gone")
    assert CliRunner().invoke(cli, ["sandbox", "info", "--timeout=0.1", "--name", info["name"]]).exit_code == 3
    assert "no running sandbox" in call(info["name"], "mail")["error"]


def test_the_three_suggestions_show_a_failover_and_ctrl_c_ends_all():
    with start("--nodes=1") as (name, process):
        welcome = "".join(itertools.takewhile(lambda line: "Ctrl-C" not in line, process.stdout))
        for command in re.findall(r"(?m)^  .* sandbox (.*) # ", welcome):
            subprocess.run([*SANDBOX, *shlex.split(command)], check=True, timeout=120)
        assert call(name, "recover", "second") == {"done": "second recovers"}
        info = call(name, "info")
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(info["console"]) as page:
            assert info["console"] in welcome
            assert page.status == 200
        with contextlib.closing(smtplib.SMTP(info["host"], info["port"], "client.test")):
            process.send_signal(signal.SIGINT)
            output, errors = process.communicate(timeout=60)
    assert re.findall(r"provider (\w+) took .* through node mx1", output) == ["main", "second"]
    assert (process.returncode, errors) == (0, "")
    wait_until_gone(info)


def test_a_program_plays_faults_and_waits_for_mail_and_a_kill_leaves_nothing():
    with start("--json") as (name, process):
        info = json.loads(process.stdout.readline())
        address = info["host"], info["port"]
        call(name, "kill", "mx1")
        call(name, "answer", "main", "554 5.7.1 Sending paused for this account", "--at=mail")
        call(name, "hang", "mx", "--delay=1s")
        send(address, subject="Your code")
        mail = call(name, "wait-for", "--subject=Your *", "--timeout=90s")
        assert (mail["node"], mail["provider"], mail["unmet_faults"]) == ("mx2", "second", ["mx", "mx1"])
        assert "mx1 does not answer" in call(name, "wait-for", "--timeout=0.01")["error"]
        assert call(name, "hang", "mx2") == {"error": "this command takes one of main, second, mx, not 'mx2'"}
        with start(f"--listen=127.0.0.1:{info['port']}", "--json") as (_, second):
            output, errors = second.communicate(timeout=60)
        assert "Address already in use; choose another" in errors
        assert json.loads(output)["error"] in errors
    wait_until_gone(info)
