"""Mailing lists in a real node: the story of tests/e2e/support/list_scenario.py, and 10,000 members through kill -9."""

import re
import smtplib
import sqlite3
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from smtp_edge.features.builtin_sinks.lists.store import Store
from smtp_edge.tools.demo.cluster import Cluster
from tests.e2e.support import list_scenario as story
from tests.e2e.support import mailman
from tests.e2e.support.list_scenario import ANN, BOB, EVE, FIELDS, LIST, OWNER, Copy
from tests.long_form import FULL
from tests.support.processes.operator_commands import smtpmesh
from tests.support.processes.scene import admin_calls, wait_until
from tests.support.servers.keeper import Keeper, Kept
from tests.unit.smtp_edge.features.builtin_sinks.lists.members import add_members

SETTINGS = """\
[[sink]]
name = "lists"
use = "lists"
rule = "rcpt to=*@lists.test"
[sink.with.lists."talk@lists.test"]
owners = ["owner@people.test"]
joins = "open"
[queue]
retry_first_s = 1
"""
FAILING = """\
[[sink]]
name = "talk"
use = "tests.e2e.support.mesh_sinks:Fails"
rule = "rcpt to=*@lists.test"
with = {{ folder = "{folder}" }}
[queue]
retry_first_s = 300
"""
QUIET_S = 0.3
"""Nothing waits in the queue and nothing has come for so long: that was all."""


class Node:
    """A relay with the list, and a server that has everybody's mailbox."""

    def __init__(self, cluster: Cluster, keeper: Keeper) -> None:
        self.cluster, self.keeper, self.calls = cluster, keeper, admin_calls(cluster)
        self._seen = 0

    def send(self, sender: str, to: str, subject: str, **fields: str) -> None:
        names = {"From": sender or "robot@people.test", "To": to, "Subject": subject}
        names["Message-ID"] = f"<{time.time_ns()}@people.test>"
        header = names | {name.replace("_", "-"): value for name, value in fields.items()}
        text = "".join(f"{name}: {value}\r\n" for name, value in header.items()) + "\r\nhello\r\n"
        with smtplib.SMTP(*self.cluster.relays["relay A"].smtp, timeout=20) as client:
            client.sendmail(sender, [to], text.encode())

    def take(self) -> list[Kept]:
        wait_until(self._quiet, 30, "an end of the mail")
        new = self.keeper.messages[self._seen :]
        self._seen += len(new)
        return new

    def _quiet(self) -> bool:
        before = len(self.keeper.messages)
        if self.calls.waiting("relay A") != 0:
            return False
        time.sleep(QUIET_S)
        return len(self.keeper.messages) == before and self.calls.waiting("relay A") == 0

    def approve(self, notices: list[Kept]) -> None:
        self._decide(notices, "approve")

    def refuse(self, notices: list[Kept]) -> None:
        self._decide(notices, "refuse")

    def _decide(self, notices: list[Kept], word: str) -> None:
        (notice,) = [kept for kept in notices if OWNER in kept.recipients]
        address = re.search(rf"this address .*{word}s it:\s+(\S+)", notice.data.decode())[1]
        self.send(OWNER, address, "yes")


@pytest.fixture
def node(folder: Path) -> Iterator[Node]:
    with (
        Keeper() as keeper,
        Cluster(folder / "c", relays=("A",), hosts=(), external={"k": keeper.port}, settings=SETTINGS) as cluster,
    ):
        cluster.start()
        yield Node(cluster, keeper)


def test_the_story_of_a_list(node: Node) -> None:
    seen = story.tell(node)

    def to(who: str, subject: str) -> Copy:
        return Copy(who, "the list's own for this member", FIELDS, subject)

    assert seen == {
        f"{ANN} joins": True,
        f"{BOB} joins": True,
        "a member posts": [to(ANN, "hello"), to(BOB, "hello")],
        "a stranger posts": [],
        "the owner hears of it": True,
        "the owner lets it through": [to(ANN, "may I"), to(BOB, "may I")],
        "the owner refuses": [],
        "a robot asks": [],
        "nobody asks": [],
        "a person asks": [[EVE]],
        "a post comes back": [],
        "one has left": [ANN],
    }


@pytest.mark.release
@pytest.mark.skipif(not mailman.COMMAND.exists(), reason="needs Mailman 3 (deploy/run.py test installs it)")
def test_lists_behave_like_mailman(node: Node, folder: Path) -> None:
    """Side by side. Mailman answers robots, and those who have no address to be answered at; RFC 3834 forbids it.

    And it takes a post back that it has sent itself: 3.3.10 compares all of the field List-Post with a bare address.
    """
    with Keeper() as keeper, mailman.Mailman(folder / "mailman", keeper) as other:
        theirs, ours = story.tell(other), story.tell(node)
    for step in ours:
        print(f"{step}\n  ours    {ours[step]}\n  Mailman {theirs[step]}")
    stricter = ("a robot asks", "nobody asks", "a post comes back")
    assert [ours.pop(step) for step in stricter] == [[], [], []]
    for step in stricter:
        del theirs[step]
    assert theirs == ours


def test_health_names_a_list_that_two_nodes_run(folder: Path) -> None:
    with Cluster(folder / "c", relays=("A", "B"), settings=SETTINGS) as cluster:
        cluster.start()
        relay = cluster.relays["relay A"]
        wait_until(lambda: "sink lists runs on" in smtpmesh(relay, "health").stdout, 30, "the warning")


def test_mail_to_an_unknown_list_is_refused_at_rcpt(node: Node) -> None:
    with smtplib.SMTP(*node.cluster.relays["relay A"].smtp, timeout=20) as client:
        client.ehlo()
        client.mail(EVE)
        assert client.rcpt("walk@lists.test") == (550, b"5.1.1 there is no such list")
        assert client.rcpt("talk-nonsense@lists.test")[0] == 550
        assert client.rcpt(LIST)[0] == 250


def test_why_and_explain_describe_mail_whose_list_sink_fails(folder: Path) -> None:
    settings = FAILING.format(folder=folder)
    gate = folder / "expand.gate"
    gate.touch()
    with (
        Keeper() as keeper,
        Cluster(folder / "c", relays=("A",), hosts=(), external={"k": keeper.port}, settings=settings) as cluster,
    ):
        cluster.start()
        relay, calls = cluster.relays["relay A"], admin_calls(cluster)
        with smtplib.SMTP(*relay.smtp, timeout=20) as client:
            client.sendmail(ANN, [LIST], "Subject: x\r\n\r\nhello\r\n")
        wait_until(lambda: calls.call("relay A", "GetQueue", limit=1, states=["deferred"]).deliveries, 20, "a failure")
        (delivery,) = calls.call("relay A", "GetQueue", limit=1).deliveries
        why = smtpmesh(relay, "why", delivery.queue_id).stdout
        why = " ".join(why.split())  # long lines are wrapped
        assert "sink talk has to name the recipients of this list or alias; it was asked once: " in why
        assert "sink talk failed (see the log)" in why
        assert "it is asked again in " in why
        explained = smtpmesh(relay, "explain", LIST).stdout
        assert f"sink talk is asked first: it may replace {LIST} (a list, an alias)" in explained
        gate.unlink()
        assert smtpmesh(relay, "queue", "retry", delivery.queue_id).returncode == 0
        wait_until(lambda: [kept.recipients for kept in keeper.messages] == [[ANN]], 20, "the copy")


def test_a_post_that_its_client_sends_again_is_posted_once_also_after_a_kill(node: Node) -> None:
    store = Store(node.cluster.relays["relay A"].data_dir / "sinks" / "lists")
    add_members(store, LIST, [ANN, BOB], time.time())
    store.close()
    for number in range(3):
        if number == 2:
            node.cluster.kill("relay A")
            node.cluster.restart("relay A")
        node.send(ANN, LIST, "once", Message_ID="<once@people.test>")
        assert len(received_of(node.take(), "once")) == (0 if number else 2)
    node.send(ANN, LIST, "other", Message_ID="<other@people.test>")
    assert len(received_of(node.take(), "other")) == 2


def received_of(mails: list[Kept], subject: str) -> list[str]:
    return [who for kept in mails if f"Subject: {subject}\r\n".encode() in kept.data for who in kept.recipients]


def test_all_members_get_one_copy_each_through_kills_of_the_relay(node: Node) -> None:
    relay, count = node.cluster.relays["relay A"], 10_000 if FULL else 1_500
    database = relay.data_dir / "sinks" / "lists"
    node.cluster.kill("relay A")
    members = [f"m{number}@people.test" for number in range(count)]
    store = Store(database)
    add_members(store, LIST, [*members, ANN], time.time())
    store.close()
    node.cluster.restart("relay A")
    with smtplib.SMTP(*relay.smtp, timeout=20) as client:
        header = f"From: {ANN}\r\nMessage-ID: <to-all@people.test>\r\nSubject: to all\r\n"
        client.sendmail(ANN, [LIST], f"{header}\r\nhello\r\n")
    for share in (0.0, 0.2, 0.6):  # while it is expanded, and while its copies go out
        wait_until(lambda share=share: len(node.keeper.messages) >= share * count, 120, "copies")
        node.cluster.kill("relay A")
        node.cluster.restart("relay A")
    wait_until(lambda: len(received(node)) == count + 1, 240, "all copies")
    node.take()
    copies = received(node)
    assert set(copies) == {*members, ANN}
    doubled = sum(number - 1 for number in copies.values())
    assert doubled <= 3 * 60, f"{doubled} copies more than in flight at three kills"
    with closing(sqlite3.connect(relay.data_dir / "queue" / "queue.db")) as connection:
        (entries,) = connection.execute("SELECT count(*) FROM entry WHERE document LIKE '%\"verp\":true%'").fetchone()
    assert entries == 1, "the list was expanded once"


def received(node: Node) -> Counter[str]:
    return Counter(address for message in list(node.keeper.messages) for address in message.recipients)
