"""A sink that always fails for a fifth of one sender's messages still passes the others."""

import contextlib
import json
import smtplib
import sqlite3

import pytest

from smtp_edge.tools.demo.cluster import Cluster
from tests.e2e.support.sink_servers import Application, Filter, Scanner, serve
from tests.support.processes.operator_commands import smtpmesh
from tests.support.processes.scene import wait_until
from tests.support.servers.keeper import Keeper

ODD_COUNT = 8
GOOD_COUNT = 32
CHECKERS = {
    "clamav": ("clamav", 'address = "127.0.0.1:{clamd}"'),
    "exec": ("exec", 'command = ["/bin/sh", "-c", "! grep -q Subject:.odd"]'),
    "milter": ("milter", 'address = "inet:127.0.0.1:{milter}"'),
    "mtahooks": ("mtahooks", 'url = "http://127.0.0.1:{http}/error"'),
}
WEBHOOK = 'secret_file = "{folder}/secret", timeout_s = 2'
STORES = {
    "maildir": ("maildir", 'root = "{folder}/mail", layout = "{{local}}"'),
    "sql": ("sql", 'url = "sqlite+aiosqlite:///{folder}/mail.sqlite"'),
    **{
        f"webhook-{fault}": ("webhook", f'url = "http://127.0.0.1:{{http}}/{fault}", {WEBHOOK}')
        for fault in ("error", "crash", "hang")
    },
}
SQL = """
INSERT INTO smtpmesh_mailbox (address) VALUES ('odd@sql.test'), ('good@sql.test');
CREATE TRIGGER odd BEFORE INSERT ON smtpmesh_message WHEN new.recipient = 'odd@sql.test' BEGIN SELECT json('{'); END;
"""


def write_settings(**values):
    text = "[queue]\nretry_first_s = 600\n"
    for name, (use, settings) in (CHECKERS | STORES).items():
        text += f'[[sink]]\nname = "{name}"\nuse = "{use}"\nrule = "rcpt to=*@{name}.test"\n'
        text += f"with = {{ {settings.format(**values)} }}\n"
    for name in STORES:
        text += f'[[smart_host]]\nname = "{name}"\nsink = "{name}"\n'
        text += f'[[route]]\nname = "{name}"\ndomains = ["{name}.test"]\nvia = ["{name}"]\n'
    return text


@pytest.fixture(scope="module")
def relay(tmp_path_factory):
    folder = tmp_path_factory.mktemp("odd")
    (folder / "secret").write_text("0123456789abcdef")
    for mailbox in ("odd", "good"):
        (folder / "mail" / mailbox).mkdir(parents=True)
    (folder / "mail/odd/tmp").touch()
    with serve(Application) as application, serve(Scanner) as clamd, serve(Filter) as milter, Keeper() as keeper:
        settings = write_settings(folder=folder, http=application, clamd=clamd, milter=milter)
        with Cluster(folder / "c", relays=("A",), hosts=(), external={"k": keeper.port}, settings=settings) as cluster:
            cluster.start()
            send(cluster.relays["relay A"], "nobody@sql.test")  # the first question creates the tables
            with contextlib.closing(sqlite3.connect(folder / "mail.sqlite")) as database:
                database.executescript(SQL)
            yield cluster.relays["relay A"]


def send(relay, recipient):
    """Return the code of the last reply."""
    with smtplib.SMTP(*relay.smtp, "client.test", timeout=60) as client:
        client.ehlo()
        client.mail("shop@demo.test")
        code, _ = client.rcpt(recipient)
        return client.data(f"Subject: {recipient}\r\n\r\nHello.\r\n")[0] if code == 250 else code


def list_statuses(relay, recipient):
    found = json.loads(smtpmesh(relay, "find", recipient, "--json").stdout)
    return [delivery["state"] for delivery in found["deliveries"]]


@pytest.mark.parametrize("name", CHECKERS | STORES)
def test_good_mail_passes_after_odd_messages(relay, name):
    odd = [send(relay, f"odd@{name}.test") for _ in range(ODD_COUNT)]
    good = [send(relay, f"good@{name}.test") for _ in range(GOOD_COUNT)]
    assert set(odd) == {250 if name in STORES else 451}
    assert set(good) == {250}
    wait_until(lambda: list_statuses(relay, f"good@{name}.test") == ["relayed"] * GOOD_COUNT, 30, "the good mail")
    if name in STORES:
        wait_until(lambda: list_statuses(relay, f"odd@{name}.test") == ["deferred"] * ODD_COUNT, 30, "the odd mail")
