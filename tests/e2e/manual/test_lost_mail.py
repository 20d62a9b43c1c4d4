"""The recipe of docs/canaries.md for mail that a provider has lost, as a shell runs it at two real nodes."""

import os
import re
import smtplib
import subprocess
import sys
from collections import Counter
from datetime import datetime, timedelta
from pathlib import Path

from smtp_edge.testing.process import SOURCE_ROOT
from smtp_edge.tools.demo.cluster import Cluster
from tests.support.processes.operator_commands import ask
from tests.support.processes.scene import admin_calls, wait_empty, wait_members, wait_until
from tests.support.servers.keeper import Keeper

ROUTE = '[[route]]\nname = "other"\ndomains = ["other.test"]\nvia = ["spare"]\n'
ARCHIVE = '[[sink]]\nuse = "archive"\nwith = {{ folder = "{}" }}\n'
ALIASES = '[[sink]]\nuse = "aliases"\nwith = {{ path = "{}", domains = ["demo.test"] }}\n'


def read_recipe():
    section = (SOURCE_ROOT / "docs/canaries.md").read_text().partition("## Send lost mail again")[2]
    return re.search(r"(?s)```sh\n(.*?)```", section)[1]


def submit(relay, subject, recipients, header=""):
    with smtplib.SMTP("127.0.0.1", relay.ports["smtp"], "app.demo.test") as client:
        text = f"From: app@demo.test\r\nTo: {recipients[0]}\r\nSubject: {subject}\r\n{header}\r\nText\r\n"
        client.sendmail("bounces@demo.test", recipients, text)


def count_copies(messages):
    return Counter(
        (re.search(rb"Subject: (\w+)", kept.data)[1].decode(), to) for kept in messages for to in kept.recipients
    )


def test_each_lost_recipient_gets_one_copy_and_nobody_else_gets_one(folder):
    with Keeper() as main, Keeper() as spare:
        external = {"provider-a": main.port, "spare": spare.port}
        with Cluster(folder / "c", relays=("A", "B"), hosts=(), external=external, settings=ROUTE) as cluster:
            first, second = cluster.relays.values()
            for relay in (first, second):
                (relay.folder / "archive").mkdir()
                text = relay.config.read_text().replace(f"port = {spare.port}", f"port = {spare.port}\nbackup = true")
                text = text.replace("[admin]", '[admin]\npeers = "change"')
                (relay.folder / "aliases").write_text("sales: bob@demo.test, far@other.test, sue\nsue: sue, aide\n")
                text += ALIASES.format(relay.folder / "aliases")
                relay.config.write_text(text + ARCHIVE.format(relay.folder / "archive"))
            cluster.start()
            calls = admin_calls(cluster)
            wait_members(cluster, calls)
            assert ask(first, "send", "early@demo.test", "--wait").exit_code == 0
            since = datetime.now().astimezone().replace(microsecond=0) + timedelta(seconds=1)
            wait_until(lambda: datetime.now().astimezone() > since, 5, "the period begins")
            submit(first, "divided", ["ann@demo.test", "o'blind@demo.test", "far@other.test"], "Message-ID: <1@a>\r\n")
            submit(first, "elsewhere", ["far@other.test"], "Message-ID: <1@a>\r\n")
            submit(first, "nameless", ["ann@demo.test"])
            submit(first, "aliased", ["ann@demo.test", "sales@demo.test"])
            submit(second, "alike", ["ann@demo.test"])
            wait_empty(calls, cluster.relays)
            lost = count_copies(main.messages[1:])
            assert len(lost) == 8
            earlier_count = len(spare.messages)

            for relay in (first, second):
                script = read_recipe().replace("--since 14:00 --until 14:10", f"--since {since.isoformat()}")
                script = script.replace("/var/lib/smtpmesh", str(relay.folder))
                path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
                environment = os.environ | {"PATH": path, "SMTPMESH_CONFIG": str(relay.config)}
                done = subprocess.run(
                    ["sh", "-ec", script], cwd=folder, env=environment, capture_output=True, text=True
                )
                assert done.returncode == 0, done.stderr
                assert "run this there too" in done.stderr
            wait_empty(calls, cluster.relays)

            again = spare.messages[earlier_count:]
            assert count_copies(again) == lost
            assert {kept.sender for kept in again} == {"bounces@demo.test"}
            assert not any(word in kept.data for kept in again for word in (b"blind", b"far@", b"Return-Path"))

            for file in (first.folder / "archive").rglob("*.eml"):
                file.unlink()
            missing = ask(first, "find", "--via", "provider-a", "--archive", str(first.folder / "archive"))
            assert (missing.exit_code, missing.stdout, missing.stderr.count("is not in this archive")) == (1, "", 4)
