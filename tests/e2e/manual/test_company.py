"""Runs the files of deploy/company on two nodes with a real clamd. Only their paths and addresses are replaced.

Both providers have the rules of Amazon SES.
"""

import contextlib
import email
import email.utils
import re
import shutil
import smtplib
import subprocess

import pytest

from smtp_edge.config.load import load_configuration
from smtp_edge.testing.ports import find_port
from tests.e2e.support.clamd import MALWARE, clamd
from tests.e2e.support.endpoint_process import Endpoint
from tests.e2e.support.machines import SMTPMESH, Machines
from tests.repository.pages import BLOCKS, ROOT
from tests.support.processes.scene import wait_until
from tests.support.servers.keeper import Keeper
from tests.unit.smtp_edge.sinks.signatures import dkim_key, verifies

__all__ = ["dkim_key"]
pytestmark = [pytest.mark.peer("clamd")]
EXAMPLE = ROOT / "deploy/company"
NODES = ("mx1", "mx2")
PASSWORD = "correct horse battery"


VERIFIED = re.compile(r".+@(.+\.)?example\.org")


class StrictProvider(Keeper):
    """Takes only senders in example.org and below it, and no message with two signatures."""

    def refuse_mail(self, line):
        sender = line.partition("<")[2].partition(">")[0]
        return "" if VERIFIED.fullmatch(sender) else "501 Invalid MAIL FROM address provided"

    def refuse_data(self, data):
        message = email.message_from_bytes(data)
        named = [value for name in ("From", "Sender", "Return-Path") for value in message.get_all(name, [])]
        if not all(VERIFIED.fullmatch(address) for _, address in email.utils.getaddresses(named)):
            return "554 Message rejected: Email address is not verified."
        if len(message.get_all("DKIM-Signature", [])) > 1:
            return "554 Transaction failed: Duplicate header 'DKIM-Signature'."
        return "554 Message rejected: Message contains a virus." if b"unwanted text" in data else ""


class Company:
    def __init__(self, folder, stack):
        self.folder = folder
        self.scanner = stack.enter_context(clamd(folder / "clamd"))
        self.main, self.second = stack.enter_context(StrictProvider()), stack.enter_context(StrictProvider())
        self.tickets = Endpoint(folder)
        stack.callback(self.tickets.kill)
        self.machines = stack.enter_context(contextlib.closing(Machines(folder)))
        taken = set()
        self.inbound, self.submission = find_port(taken), find_port(taken)

    def localise(self, text):
        for theirs, ours in {
            "/etc/smtpmesh/tickets.secret": self.tickets.secret,
            "/etc/smtpmesh": self.folder,
            "/var/mail/vhosts": self.folder,
            "/run/clamav/clamd.ctl": self.scanner.socket,
            "https://tickets.example.org": f"http://127.0.0.1:{self.tickets.port}",
            'host = "smtp.a.example"\nport = 587': f'host = "127.0.0.1"\nport = {self.main.port}',
            'host = "smtp.b.example"\nport = 587': f'host = "127.0.0.1"\nport = {self.second.port}\ncost = 10',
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
        providers = ("--smart-host", "smtp.a.example:587", "--smart-host", "smtp.b.example:587")
        machines.run("init", "mx1", "--shared", "--address", machines.address(1), *providers)
        shared = self.localise(self.run(EXAMPLE / "add-providers.sh", "mx1/cluster.toml"))
        assert '.example"\nport' not in shared
        _, token = machines.invite("mx2")
        machines.run("join", token, "mx2", "--name", "mx2", "--address", machines.address(2))
        for name in ("aliases", "company.py"):
            shutil.copy(EXAMPLE / name, self.folder)
        with (self.folder / "aliases").open("a") as aliases:
            aliases.write("dan: dan@example.net\n")
        (self.folder / "srs.secret").write_text("a secret of the forwards\n")
        shutil.copy(key, self.folder / "dkim-mesh.pem")
        self.run("sh", "-c", "openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=mx -keyout tls.pem -out tls.pem")
        for name in ("ann", "bob"):
            (self.folder / "example.org" / name).mkdir(parents=True)
        for node in NODES:
            (self.folder / node / "cluster.toml").write_text(shared)
            config = self.folder / node / "node.toml"
            named = config.read_text().replace("[node]", f'[node]\nhostname = "{node}.example.org"')
            config.write_text(named + self.localise((EXAMPLE / f"{node}.toml").read_text()))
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

    def send(self, node, sender, recipient, subject, text="Hello.", *, is_forged=False):
        with self.connect(node, is_staff=sender.endswith("@example.org") and not is_forged) as client:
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
    known = [
        f"{name}@example.org" for name in ("ann", "Bob+news", "postmaster", "abuse", "sales", "everybody", "support")
    ]
    known += [f"{name}@lists.example.org" for name in ("talk", "talk-leave", "postmaster", "abuse")]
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
    shown = author if author == "bob@example.org" else '"cy at example.net via Talk" <talk@lists.example.org>'
    assert email.message_from_bytes(outside)["From"] == shown
    assert [len(company.list_stored(name, subject)) for name in ("ann", "bob")] == [1, 1]


@pytest.mark.parametrize("node", NODES)
def test_a_forged_author_is_never_signed(company, dkim_key, node):
    for address in ("talk@lists.example.org", "everybody@example.org", "dan@example.org", "sales@example.org"):
        subject = f"forged for {address} at {node}"
        company.send(node, "ann@example.org", address, subject, is_forged=True)
        if address.startswith("sales"):
            wait_until(lambda subject=subject: company.list_stored("bob", subject), 30, "the copy")
        (copy,) = (
            company.list_stored("bob", subject) if address.startswith("sales") else wait_for(company.main, subject)
        )
        message = email.message_from_bytes(copy)
        if address.startswith(("talk", "everybody")):
            assert message["From"] == '"ann at example.org via Talk" <talk@lists.example.org>'
            assert verifies(copy, dkim_key)
        else:
            assert "DKIM-Signature" not in message


@pytest.mark.parametrize("node", NODES)
def test_a_forged_request_only_asks_the_real_owner(company, node):
    company.send(
        node, "ann@example.org", "talk-request@lists.example.org", f"add eve.{node}@example.net", is_forged=True
    )
    wait_until(lambda: company.list_stored("ann", f"eve.{node}@"), 30, "the request to confirm")
    company.send(node, "ann@example.org", "talk-request@lists.example.org", "members", f"asked at {node}")
    wait_until(lambda: company.list_stored("ann", f"asked at {node}"), 30, "the members")
    assert b"eve." not in company.list_stored("ann", f"asked at {node}")[0]


@pytest.mark.parametrize("node", NODES)
def test_a_person_outside_subscribes_posts_and_leaves(company, dkim_key, node):
    person = f"fay.{node}@example.net"

    def wait_for_mail(count):
        def find():
            return [mail.data for mail in company.main.messages if person in mail.recipients]

        wait_until(lambda: len(find()) == count, 30, f"mail {count} of {person}")
        assert verifies(find()[-1], dkim_key)
        return email.message_from_bytes(find()[-1])

    company.send(node, person, "talk-join@lists.example.org", "join")
    company.send(node, person, email.utils.parseaddr(wait_for_mail(1)["From"])[1], "yes")
    assert "have been asked" in wait_for_mail(2).get_payload(decode=True).decode()
    wait_until(lambda: company.list_stored("ann", f"{person} asks to join"), 30, "the question to the owner")
    question = email.message_from_bytes(company.list_stored("ann", f"{person} asks to join")[0])
    company.send(node, "ann@example.org", email.utils.parseaddr(question["From"])[1], "yes")
    assert wait_for_mail(3)["Subject"] == "Welcome to Talk"
    company.send(node, person, "talk@lists.example.org", "new here")
    assert wait_for_mail(4)["Reply-To"] == person
    company.send(node, person, "talk-leave@lists.example.org", "leave")
    company.send(node, person, email.utils.parseaddr(wait_for_mail(5)["From"])[1], "yes")
    assert wait_for_mail(6)["Subject"] == "You have left Talk"


def test_the_owner_hears_of_a_post_that_the_provider_refuses(company):
    company.send("mx2", "bob@example.org", "talk@lists.example.org", "doomed", "unwanted text")
    wait_until(lambda: company.list_stored("ann", "a post has failed"), 30, "the notice")
    (notice,) = company.list_stored("ann", "a post has failed")
    assert b"doomed" in notice
    assert b"contains a virus" in notice


@pytest.mark.parametrize("node", NODES)
def test_the_application_gets_only_clean_mail(company, node):
    with pytest.raises(smtplib.SMTPDataError, match="malware"):
        company.send(node, "dee@example.net", "support@example.org", "infected", MALWARE.decode())
    company.send(node, "dee@example.net", "support+42@example.org", node)
    wait_until(lambda: any(post["subject"] == node for post in company.tickets.lines()), 30, "the ticket")
    (envelope,) = [post["envelope"] for post in company.tickets.lines() if post["subject"] == node]
    assert (envelope["sender"], envelope["original_recipient"]) == ("dee@example.net", "support+42@example.org")
    assert envelope["client"].startswith("127.")


@pytest.mark.parametrize("node", NODES)
def test_a_forward_gets_a_sender_that_leads_back_and_a_mailbox_sees_the_real_one(company, node):
    def find_sent(subject):
        wait_for(company.main, subject)
        return next(mail for mail in company.main.messages if subject.encode() in mail.data)

    subject = f"forward at {node}"
    with company.connect(node, is_staff=False) as client:
        text = f"From: ann@example.org\r\nSubject: {subject}\r\n\r\n"
        client.sendmail("dee@example.net", ["dan@example.org", "billing@example.org"], text)
        sender = find_sent(subject).sender
        assert re.fullmatch(r"SRS0=.*=example\.net=dee@example\.org", sender)
        client.sendmail("dan@example.net", sender, text.replace("forward", "returned"))
    assert find_sent(f"returned at {node}").recipients == ["dee@example.net"]
    wait_until(lambda: company.list_stored("bob", subject), 30, "the copy")
    assert company.list_stored("bob", subject)[0].startswith(
        b"Return-Path: <dee@example.net>\nDelivered-To: bob@example.org\nX-Original-To: billing@example.org\n"
    )


def test_mx1_needs_no_smart_host_of_mx2(company):
    settings, _ = load_configuration(company.folder / "mx1/node.toml", files=False)
    assert [host.name for host in settings.smart_host if host.elsewhere] == []


@pytest.mark.peer("dovecot")
def test_dovecot_reads_the_settings_of_the_page(company):
    (block,) = [block for block in BLOCKS if "protocols = imap" in block.text]
    (company.folder / "dovecot.conf").write_text(company.localise(block.text))
    assert f"maildir:{company.folder}/%d/%n" in company.run("doveconf", "-n", "-c", "dovecot.conf")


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
    output = company.run(*SMTPMESH, "check-config", "--config", f"{node}/node.toml")
    assert "refuse" not in output
    assert "one node only" not in output
