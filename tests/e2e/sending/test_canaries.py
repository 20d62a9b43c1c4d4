"""Real relays find a provider that swallows mail, by their own listeners and by a mailbox in a real Dovecot.

relay ──> provider a or b, which assembles each canary anew ──> a listener, or a Maildir <── Dovecot <── relay
"""

import contextlib
import email
import email.policy
import mailbox
import os
import shutil
import smtplib
from email.message import EmailMessage

import pytest
from aiosmtpd.controller import Controller

from smtp_edge.features.canary.message import build_canary, find_sighting
from smtp_edge.features.canary.record import Canary
from smtp_edge.testing.ports import find_port
from smtp_edge.tools.demo.cluster import Cluster
from tests.e2e.support.dovecot import dovecot, make_mailbox
from tests.support.processes.forked import run_command
from tests.support.processes.scene import admin_calls, events, wait_members, wait_until

TO = "canary@box.test"
CANARY = f'[canary]\nto = "{TO}"\nfrom = "canary@demo.test"\ninterval_s = 1\ntimeout_s = 2\n'
STRICT = """\
[[access]]
action = "reject"
recipient = ["@box.test"]
[[sink]]
use = "header_checks"
with = { tables = ["regexp:{ {/^Subject: smtpmesh/ REJECT} }"] }
"""
WAIT_S = 90


class Provider:
    """Replaces Message-ID, keeps only a few fields, adds a footer and encodes the text anew, as large providers do."""

    def __init__(self):
        self.port, self.swallows, self.canaries, self.mail = find_port(set()), False, [], []
        self.deliver = lambda content: None

    async def handle_DATA(self, server, session, envelope):
        if envelope.rcpt_tos != [TO]:
            self.mail.append(envelope.rcpt_tos[0])
            return "250 Ok"
        self.canaries.append(envelope.content)
        old, new = email.message_from_bytes(envelope.content, policy=email.policy.SMTP), EmailMessage(email.policy.SMTP)
        new["From"], new["Subject"], new["Message-ID"] = old["From"], old["Subject"], "<1@provider.test>"
        new.set_content(f"{old.get_content()}\n-- \nSent with Prövider", cte="base64")
        if not self.swallows:
            server.loop.run_in_executor(None, self.deliver, new.as_bytes())
        return "250 Ok"


@pytest.fixture
def providers():
    with contextlib.ExitStack() as stack:
        found = {"a": Provider(), "b": Provider()}
        for provider in found.values():
            controller = Controller(provider, hostname="127.0.0.1", port=provider.port)
            controller.start()
            stack.callback(controller.stop)
        yield found


def create_cluster(folder, providers, settings):
    ports = {name: provider.port for name, provider in providers.items()}
    return Cluster(folder / "cluster", relays=("A", "B"), hosts=(), external=ports, settings=settings)


def list_findings(calls, relay):
    findings = calls.call(relay, "GetStatus").findings
    return {(it.cause, it.subject): it for it in findings if it.cause.startswith(("canary", "exit-set-aside"))}


def wait_findings(calls, cluster, keys):
    wait_until(lambda: all(set(list_findings(calls, it)) == keys for it in cluster.relays), WAIT_S, f"only {keys}")


def wait_judged(calls, cluster):
    for name in "ab":
        wait_until(lambda: name in list_arrivals(cluster), WAIT_S, f"a canary through {name}")  # noqa: B023
    wait_findings(calls, cluster, set())


def list_arrivals(cluster):
    return [line["host"] for log in cluster.logs().values() for line in events(log, "canary.arrived")]


def find_arrived(cluster, name, provider):
    """Return a canary that has come back. The first may have been sent before its receiver was listening."""
    lines = [line for log in cluster.logs().values() for line in events(log, "canary.arrived")]
    numbers = {line["number"] for line in lines if line["host"] == name}
    return next(it for it in provider.canaries if find_sighting(it).token.canary.number in numbers)


def send(relay, recipients, content=b"Subject: hello\r\n\r\nhello\r\n", sender="ann@demo.test"):
    with smtplib.SMTP(*relay.smtp, timeout=30) as client:
        return client.sendmail(sender, recipients, content)


def test_canaries_come_back_through_a_listener_and_only_real_ones_count(folder, providers):
    with create_cluster(folder, providers, CANARY + STRICT) as cluster:
        relay, other = cluster.relays.values()
        for each in cluster.relays.values():
            assert run_command("dkim", "add", "demo.test", "--config", each.config).returncode == 0
            each.config.write_text(
                each.config.read_text().replace('name = "b"', 'name = "b"\nadd_headers = ["X-B: 1"]')
                + "[dns]\ncheck_dkim = false\n"
            )
        for provider in providers.values():
            provider.deliver = lambda content: send(other, [TO.upper()], content, "bounces@provider.test")
        cluster.start()
        calls = admin_calls(cluster)
        wait_members(cluster, calls)
        wait_judged(calls, cluster)
        assert providers["a"].canaries[0].startswith(b"DKIM-Signature:")
        assert providers["b"].canaries[0].startswith(b"X-B: 1\r\nDKIM-Signature:")

        delivered = find_arrived(cluster, "a", providers["a"])
        for each in cluster.relays.values():
            assert run_command("host", "drain", "b", "--config", each.config).returncode == 0
        providers["a"].swallows = True
        wait_until(lambda: ("canary-missing", "a") in list_findings(calls, relay.name), WAIT_S, "missing canaries")
        send(relay, ["lost@example.test"])
        wait_until(lambda: providers["a"].mail, WAIT_S, "the message at a")
        for each in cluster.relays.values():
            assert run_command("host", "undrain", "b", "--config", each.config).returncode == 0
        for name in cluster.relays:
            wait_until(lambda: ("exit-set-aside", "a") in list_findings(calls, name), WAIT_S, "a is set aside")  # noqa: B023
        wait_until(
            lambda: "at least 1 message " in list_findings(calls, other.name)["exit-set-aside", "a"].text, 30, "1"
        )
        words = list_findings(calls, relay.name)["exit-set-aside", "a"].advice.splitlines()[-1].split()[1:]
        assert "lost@example.test" in run_command(*words, "--config", relay.config).stdout

        arrivals, swallowed = list_arrivals(cluster).count("a"), providers["a"].canaries[-1]
        token = swallowed.split()[-1]
        send(other, [TO], delivered)
        send(other, [TO], swallowed.replace(token, token[:-8] + b"0" * 8))
        send(other, [TO], swallowed, sender="")
        with pytest.raises(smtplib.SMTPDataError, match="451"):
            send(relay, [TO])
        assert send(relay, [TO, "with@example.test"], delivered)["with@example.test"][0] == 452
        assert send(relay, ["first@example.test", TO])[TO][0] == 452
        for number in range(10):
            send(relay, [f"{number}@example.test"])
        wait_until(lambda: len(providers["b"].mail) == 11, WAIT_S, "all mail at b")
        assert (providers["a"].mail, list_arrivals(cluster).count("a")) == (["lost@example.test"], arrivals)

        providers["a"].swallows = False
        wait_until(lambda: ("canary-outage", "a") in list_findings(calls, relay.name), WAIT_S, "a is back")


@pytest.mark.peer("dovecot", "imap")
@pytest.mark.skipif(os.geteuid() != 0, reason="a private Dovecot needs root")
def test_canaries_are_read_from_a_mailbox_which_is_kept_tidy(folder, providers):
    make_mailbox(folder / "mail", "canary")
    folders = folder / "mail/box.test/canary", folder / "mail/box.test/canary/.Junk"
    for path in (each / name for each in folders for name in ("", "new", "cur", "tmp")):
        path.mkdir(exist_ok=True)
        shutil.chown(path, "nobody", "nogroup")
    inbox, junk = map(mailbox.Maildir, folders)
    inbox.add(b"Subject: smtpmesh canary questions\r\n\r\nThis is other mail.\r\n")
    inbox.add(build_canary("a", Canary(1, 1000), "the key of another cluster", "canary@demo.test", TO))
    providers["a"].deliver = providers["b"].deliver = inbox.add
    (folder / "password").write_text("wrong\n")
    with dovecot(folder / "dovecot", folder / "mail", password="right") as port:
        keys = f'imap = "imap://127.0.0.1:{port}"\npassword_file = "{folder}/password"\n'
        with create_cluster(folder, providers, CANARY + keys) as cluster:
            cluster.start()
            calls, relay = admin_calls(cluster), cluster.relays["relay A"]
            wait_until(lambda: ("canary-mailbox", "canary") in list_findings(calls, relay.name), WAIT_S, "a finding")
            assert "the login was refused: [AUTH" in list_findings(calls, relay.name)["canary-mailbox", "canary"].text
            (folder / "password").write_text("right\n")
            wait_judged(calls, cluster)

            cluster.stop()  # the canaries in the mailbox then have the keys of former processes
            cluster.start()
            providers["a"].swallows, providers["b"].deliver = True, junk.add
            wait_findings(calls, cluster, {("exit-set-aside", "a"), ("canary-junk", "b")})
            wait_until(lambda: len(inbox) == 2, WAIT_S, "only the other mail is left")
            assert [message.get_flags() for message in inbox] == ["", ""]
            assert run_command("host", "undrain", "a", "--config", relay.config).returncode == 0
            wait_until(lambda: events(relay.server.log, "canary.returned"), WAIT_S, "a is back in use")
