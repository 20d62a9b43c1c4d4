"""The README's section on SES and SendGrid, as printed, in a network namespace with stand-ins under their names.

The checkout stands in for the installation, which tests/repository/test_wheel.py covers.
"""

import os
import signal
import smtplib
import ssl
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest
from aiosmtpd.controller import Controller

from tests.repository.pages import ROOT, list_blocks
from tests.support.processes.namespaces import Names, call_inside, ip, unavailable
from tests.support.processes.scene import wait_until
from tests.support.servers.certificates import issue
from tests.support.servers.login_host import LoginHost
from tests.waiting import LIMIT_S

pytestmark = pytest.mark.peer("ip", "mount")
_, INIT, RUN, *_ = (block.text for block in list_blocks(ROOT / "README.md"))
HOSTS = {"email-smtp.eu-west-1.amazonaws.com": "127.0.0.11", "smtp.sendgrid.net": "127.0.0.12"}


class Provider(LoginHost):
    """Refuses the empty sender as SES does, and can be paused."""

    is_paused = False

    @property
    def taken(self):
        return [(envelope.mail_from, *envelope.rcpt_tos) for envelope in self.envelopes]

    async def handle_MAIL(self, _server, _session, envelope, address, _options):
        if address == "<>":
            return "501 Invalid MAIL FROM address provided"
        envelope.mail_from = address
        return "250 Ok"

    async def handle_RCPT(self, _server, _session, envelope, address, _options):
        if address == "gone@example.net":
            return "550 5.1.1 <gone@example.net>: no such user"
        envelope.rcpt_tos.append(address)
        return "250 Ok"

    async def handle_DATA(self, server, session, envelope):
        if self.is_paused:
            return "554 Message rejected: Sending paused for this account."
        return await super().handle_DATA(server, session, envelope)


class Server(Controller):
    """Stops only when its sessions have ended, whose sockets aiosmtpd would leave open."""

    sessions = ()

    def factory(self):
        self.sessions += (super().factory(),)
        return self.sessions[-1]

    def stop(self):
        wait_until(lambda: not any(session.transport for session in self.sessions), LIMIT_S, "the sessions end")
        super().stop()


def start_providers(folder, space, stack):
    authority = issue("authority", ca=True)
    (folder / "ca.pem").write_bytes(authority.pem)
    (folder / "hosts").write_text("".join(f"{address} {name}\n" for name, address in HOSTS.items()))
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(issue("providers", authority, names=tuple(HOSTS)).write(folder / "providers.pem"))
    providers = [Provider("ses-user", "ses-password"), Provider("apikey", "sendgrid-key")]
    for (name, address), provider in zip(HOSTS.items(), providers, strict=True):
        settings = {"tls_context": tls, "auth_required": True, "authenticator": provider.authenticate}
        server = Server(provider, address, 587, server_hostname=name, ready_timeout=LIMIT_S, **settings)
        call_inside(space, server.start)
        stack.callback(server.stop)
    return providers


def follow_readme(folder, space, stack):
    """Run the section's commands, which leave a node running, and return what they print."""
    commands = INIT.partition("pip install '.[notify]'\n")[2] + RUN
    words = ["ip", "netns", "exec", space, "bash", "-ec", f"mount --bind ~/hosts /etc/hosts\n{commands}"]
    path = f"{Path(sys.prefix, 'bin')}:/usr/sbin:/usr/bin:/sbin:/bin"
    environment = {"HOME": str(folder), "PATH": path, "SSL_CERT_FILE": str(folder / "ca.pem")}
    with (folder / "output").open("w") as output:
        options = {"stdin": subprocess.PIPE, "stdout": output, "stderr": output, "start_new_session": True}
        shell = subprocess.Popen(words, env=environment, **options)
    stack.callback(os.killpg, shell.pid, signal.SIGKILL)
    shell.communicate(b"ses-user\nses-password\nsendgrid-key\n127.0.0.13\nimap-password\n", timeout=3 * LIMIT_S)
    return (folder / "output").read_text()


def submit(space, recipient):
    with call_inside(space, lambda: smtplib.SMTP("127.0.0.1", 2525, "app.example.org", LIMIT_S)) as client:
        client.sendmail("shop@example.org", recipient, "From: shop@example.org\r\n\r\n4711\r\n")


def test_mail_and_bounces_leave_through_ses_until_it_fails(folder):
    if reason := unavailable():
        pytest.skip(reason)
    with Names() as names, ExitStack() as stack:
        space = names.add("reader")
        ip("-n", space, "link", "set", "lo", "up")
        ses, sendgrid = start_providers(folder, space, stack)
        output = follow_readme(folder, space, stack)
        for provider in (ses, sendgrid):
            assert provider.taken.count(("app@example.org", "you@example.org")) == 1, output
        submit(space, "gone@example.net")
        wait_until(lambda: ("app@example.org", "shop@example.org") in ses.taken, LIMIT_S, "the bounce")
        ses.is_paused = True
        submit(space, "ann@example.net")
        wait_until(lambda: ("shop@example.org", "ann@example.net") in sendgrid.taken, LIMIT_S, "the failover")
        recipients = [to for _, to in sendgrid.taken if to not in ("canary@example.org", "ops@example.org")]
        assert recipients == ["you@example.org", "ann@example.net"]
