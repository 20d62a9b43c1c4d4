"""Runs the files of deploy/company on two nodes with a real clamd. Only their paths and addresses are replaced."""

import contextlib
import re
import shutil
import smtplib
import subprocess

import pytest

from smtp_edge.testing.ports import find_port
from tests.e2e.clamd import MALWARE, clamd
from tests.e2e.endpoint_process import Endpoint
from tests.e2e.keeper import Keeper
from tests.e2e.machines import SMTPMESH, Machines
from tests.e2e.scene import wait_until
from tests.repository.pages import ROOT
from tests.unit.smtp_edge.sinks.signatures import dkim_key, verifies

__all__ = ["dkim_key"]
pytestmark = [pytest.mark.peer("clamd"), pytest.mark.peer("dkimverify")]
EXAMPLE = ROOT / "deploy/company"
NODES = ("mx1", "mx2")
PASSWORD = "correct horse battery"


class Company:
    def __init__(self, folder, stack):
        self.folder = folder
        self.scanner = stack.enter_context(clamd(folder / "clamd"))
        self.main, self.second = stack.enter_context(Keeper()), stack.enter_context(Keeper())
        self.tickets = Endpoint(folder)
        stack.callback(self.tickets.kill)
        self.machines = stack.enter_context(contextlib.closing(Machines(folder)))
        taken = set()
        self.inbound, self.submission = find_port(taken), find_port(taken)

    def read(self, name):
        text = (EXAMPLE / name).read_text()
        for theirs, ours in {
            "/etc/smtpmesh/tickets.secret": self.tickets.secret,
            "/etc/smtpmesh": self.folder,
            "/var/mail/vhosts": self.folder,
            "/run/clamav/clamd.ctl": self.scanner.socket,
            "https://tickets.example.org": f"http://127.0.0.1:{self.tickets.port}",
            '"smtp.a.example"': f'"127.0.0.1"\nport = {self.main.port}',
            '"smtp.b.example"': f'"127.0.0.1"\nport = {self.second.port}',
            'host = "mx1.example.org"': f'host = "{self.machines.address(1)}"\nport = {self.inbound}',
            "mx1.example.org:": f"{self.machines.address(1)}:",
            ':25"': f':{self.inbound}"',
            ':587"': f':{self.submission}"',
        }.items():
            text = text.replace(theirs, str(ours))
        return text

    def run(self, *words, given=""):
        done = subprocess.run(words, cwd=self.folder, input=given, capture_output=True, text=True, check=False)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout + done.stderr

    def install(self, key):
        machines = self.machines
        machines.run("init", "mx1", "--shared", "--address", machines.address(1), "--smart-host", "127.0.0.1:9")
        _, token = machines.invite("mx2")
        machines.run("join", token, "mx2", "--name", "mx2", "--address", machines.address(2))
        for name in ("aliases", "company.py"):
            shutil.copy(EXAMPLE / name, self.folder)
        shutil.copy(key, self.folder / "dkim-mesh.pem")
        self.run("sh", "-c", "openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=mx -keyout tls.pem -out tls.pem")
        for name in ("ann", "bob"):
            (self.folder / "example.org" / name).mkdir(parents=True)
        for node in NODES:
            (self.folder / node / "cluster.toml").write_text(self.read("cluster.toml"))
            config = self.folder / node / "node.toml"
            named = config.read_text().replace("[node]", f'[node]\nhostname = "{node}.example.org"')
            config.write_text(named + self.read(f"{node}.toml"))
        self.run(*SMTPMESH, "user", "add", "ann", "--config", "mx1/node.toml", given=PASSWORD)

    def start(self):
        for node in NODES:
            with (self.folder / f"{node}.log").open("w") as log:
                words = [*SMTPMESH, "run", "--config", f"{node}/node.toml"]
                self.machines.processes.append(subprocess.Popen(words, cwd=self.folder, stdout=log, stderr=log))
        wait_until(lambda: all(self.machines.members(node) == list(NODES) for node in NODES), 60, "both nodes")

    def subscribe(self, *members):
        self.send(
            "mx1", "ann@example.org", "talk-request@lists.example.org", "", "\r\n".join(f"add {it}" for it in members)
        )
        wait_until(lambda: self.list_stored("ann", "confirm"), 30, "the request to confirm")
        address = re.search(rb"talk-confirm\+[^@\s]+@lists.example.org", self.list_stored("ann", "confirm")[0])[0]
        self.send("mx1", "ann@example.org", address.decode(), "yes")
        wait_for(self.main, "You are a member")

    def connect(self, node, *, is_staff):
        address = self.machines.address(NODES.index(node) + 1)
        client = smtplib.SMTP(address, self.submission if is_staff else self.inbound, "client.test", timeout=60)
        client.starttls()
        client.ehlo()
        if is_staff:
            client.login("ann", PASSWORD)
        return client

    def send(self, node, sender, recipient, subject, text="Hello."):
        with self.connect(node, is_staff=sender.endswith("@example.org")) as client:
            client.sendmail(
                sender, recipient, f"From: {sender}\r\nTo: {recipient}\r\nSubject: {subject}\r\n\r\n{text}\r\n"
            )

    def list_stored(self, name, text):
        stored = (path.read_bytes() for path in (self.folder / "example.org" / name).glob("new/*"))
        return [content for content in stored if text.encode() in content]


def wait_for(provider, text):
    def find():
        return [mail.data for mail in provider.messages if text.encode() in mail.data]

    wait_until(find, 30, text)
    return find()


@pytest.fixture(scope="module")
def company(tmp_path_factory, dkim_key):
    with contextlib.ExitStack() as stack:
        company = Company(tmp_path_factory.mktemp("company"), stack)
        company.install(dkim_key[0])
        company.start()
        company.subscribe("ann@example.org", "bob@example.org", "cy@example.net")
        yield company


@pytest.mark.parametrize("node", NODES)
def test_a_stranger_reaches_exactly_the_addresses_that_exist(company, node):
    known = [f"{name}@example.org" for name in ("ann", "Bob+news", "postmaster", "sales", "everybody", "support")]
    known += [f"{name}@lists.example.org" for name in ("talk", "talk-leave", "postmaster")]
    others = ["nobody@example.org", "nobody@lists.example.org", "support@tickets.example.org", "cy@example.net"]
    with company.connect(node, is_staff=False) as client:
        client.mail("dee@example.net")
        codes = {address: client.rcpt(address)[0] for address in known + others}
    assert codes == dict.fromkeys(known, 250) | dict.fromkeys(others, 550)


@pytest.mark.parametrize("node", NODES)
@pytest.mark.parametrize("author", ["bob@example.org", "cy@example.net"])
def test_an_alias_to_the_list_gives_each_member_one_signed_copy(company, dkim_key, node, author):
    subject = f"post of {author} at {node}"
    company.send(node, author, "everybody@example.org", subject)
    wait_until(lambda: company.list_stored("ann", subject) and company.list_stored("bob", subject), 30, "the copies")
    (outside,) = wait_for(company.main, subject)
    assert verifies(outside, dkim_key)
    assert outside.count(b"DKIM-Signature:") == (2 if author == "bob@example.org" else 1)  # the author's and the list's
    assert [len(company.list_stored(name, subject)) for name in ("ann", "bob")] == [1, 1]


@pytest.mark.parametrize("node", NODES)
def test_the_application_gets_only_clean_mail(company, node):
    with pytest.raises(smtplib.SMTPDataError, match="malware"):
        company.send(node, "dee@example.net", "support@example.org", "infected", MALWARE.decode())
    company.send(node, "dee@example.net", "support@example.org", node)
    wait_until(lambda: any(post["subject"] == node for post in company.tickets.lines()), 30, "the ticket")


@pytest.mark.parametrize("node", NODES)
def test_an_invoice_leaves_by_its_provider_with_a_signed_footer(company, dkim_key, node):
    company.send(node, "billing@example.org", "dee@example.net", f"invoice at {node}")
    company.send(node, "billing@example.org", "ann@example.org", f"report at {node}")
    (invoice,) = wait_for(company.second, f"invoice at {node}")
    assert invoice.rstrip().endswith(b"no. 12345")
    assert verifies(invoice, dkim_key)
    wait_until(lambda: company.list_stored("ann", f"report at {node}"), 30, "local mail of the same sender")


@pytest.mark.parametrize("node", NODES)
def test_a_stranger_reaches_the_postmaster_without_a_domain(company, node):
    company.send(node, "dee@example.net", "Postmaster", f"complaint at {node}")
    wait_until(lambda: company.list_stored("ann", f"complaint at {node}"), 30, "the postmaster's mail")


def test_only_the_staff_has_the_command(company):
    with company.connect("mx1", is_staff=True) as staff, company.connect("mx1", is_staff=False) as stranger:
        assert staff.docmd("XRETRY", "example.net")[0] == 250
        assert stranger.docmd("XRETRY", "example.net")[0] >= 500


@pytest.mark.parametrize("node", NODES)
def test_check_config_names_no_conflict(company, node):
    assert "refuse" not in company.run(*SMTPMESH, "check-config", "--config", f"{node}/node.toml")
