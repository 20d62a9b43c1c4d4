"""Every reader gives each recipient its own state and last reply, however the message was searched for."""

import random
from functools import partial
from types import SimpleNamespace

import pytest

from smtp_edge.admin.client.answers import NodeAnswer
from smtp_edge.admin.client.connection import METHODS
from smtp_edge.admin.client.fates import list_fates
from smtp_edge.admin.client.search import find_mail, find_timeline
from smtp_edge.core.queue.search.query import _PREFIXES, Field
from smtp_edge.simulation import HostReply, Mesh
from smtp_edge.tools.web.queries import _convert_found
from smtpmesh.admin.v1 import admin_pb2 as pb
from tests.unit.smtp_edge.simulation.admin_calls import call

pytestmark = pytest.mark.slow

REFUSALS = ("452 4.2.2 over quota", "450 4.2.1 mailbox is busy", "550 5.1.1 unknown user")
STATES = {"waiting": "deferred", "held": "held", "delivered": "relayed", "bounced": "failed", "removed": "failed"}
SENDER = "shop@client.test"


class Cluster:
    def __init__(self, mesh):
        self.clients = {
            name: SimpleNamespace(node=name, **{method: partial(call, mesh, name, method) for method in METHODS})
            for name in mesh.relays
        }

    def ask(self, ask, *, nodes=()):
        return [NodeAnswer(name, ask(client)) for name, client in self.clients.items() if name in (nodes or [name])]


def play(mesh, draw):
    """Send a message through two nodes, and return each recipient's status with some words of its last reply."""
    mesh.host("provider")
    mesh.relay("branch")
    mesh.relay("gateway", exits=["provider"])
    mesh.run(10)
    truth = {f"user{number}@example.org": ("waiting", "") for number in range(draw.randint(2, 6))}
    for attempt in range(draw.randint(1, 4)):
        waiting = [address for address, (status, _) in truth.items() if status == "waiting"]
        replies = {address: f"{draw.choice(REFUSALS)} #{attempt}" for address in waiting if draw.random() < 0.85}
        mesh.answer("provider", *(HostReply(reply, recipient=address) for address, reply in replies.items()))
        if attempt:
            call(mesh, "gateway", "ChangeQueue", pb.ChangeQueueRequest(action="retry", all=True))
        else:
            mesh.send("branch", list(truth), sender=SENDER)
        mesh.run(3)
        for address in waiting:
            reply = replies.get(address, "250")
            truth[address] = {"2": "delivered", "4": "waiting", "5": "bounced"}[reply[0]], reply
            if reply[0] == "4" and draw.random() < 0.25:
                action, status = draw.choice([("hold", "held"), ("remove", "removed"), ("bounce", "bounced")])
                reason = f"ticket {address.partition('@')[0]}"
                selection = pb.Selection(recipients=[address])
                order = pb.ChangeQueueRequest(action=action, selection=selection, reason=reason)
                call(mesh, "gateway", "ChangeQueue", order)
                truth[address] = status, f"ann: {reason}"
    mesh.run(1)
    return truth


def list_searches(address, status):
    prefixes = [prefix for prefix, field in _PREFIXES.items() if field == Field.RECIPIENT]
    assert prefixes
    ways = [{"recipients": [address]}, {"words": [address]}, {"words": [address.upper()]}]
    ways += [{"words": [f"{prefix}:{address}"]} for prefix in prefixes]
    ways += [{"words": [address], "recipients": ["example.org"]}, {"words": ["example.org", address]}]
    ways += [{"words": [SENDER, address]}, {"senders": [SENDER], "recipients": [address]}]
    return [pb.MailFilter(**way, statuses=statuses) for way in ways for statuses in ([], [status])]


def find_own(cluster, wanted):
    return [message for message in find_mail(cluster, wanted).messages if message.first.sender == SENDER]


@pytest.mark.parametrize("seed", range(12))
def test_each_reader_gives_a_recipient_its_own_answer(seed):
    with Mesh(seed=seed) as mesh:
        truth = play(mesh, random.Random(seed))
        cluster = Cluster(mesh)
        gateway = cluster.clients["gateway"]
        for address, (status, words) in truth.items():
            for wanted in list_searches(address, status):
                (message,) = find_own(cluster, wanted)
                (timeline,) = find_timeline(cluster, message.id, found_by=wanted).messages
                lead = list_fates(timeline, wanted).lead
                shown = _convert_found(message, wanted)
                assert (lead.recipients[0], lead.status) == (address, status), wanted
                assert (shown["lead"]["recipients"][0], shown["lead"]["status"]) == (address, status), wanted
                assert words in lead.reply
                assert words in shown["lead"]["reply"]
                assert shown["only"] == [address]
            for other in STATES.keys() - {status}:
                assert not find_own(cluster, pb.MailFilter(words=[address], statuses=[other]))

            queue_id = message.records[-1].queue_id
            (reason,) = gateway.Why(pb.WhyRequest(queue_id=queue_id, recipient=address)).deliveries
            assert (reason.delivery.recipients[0], reason.delivery.state) == (address, STATES[status])
            assert words in reason.answer

            selected = gateway.GetQueue(pb.GetQueueRequest(limit=9, selection=pb.Selection(recipients=[address])))
            stored = gateway.GetMessage(pb.GetMessageRequest(queue_id=queue_id))
            for rows in (selected, gateway.GetQueue(pb.GetQueueRequest(limit=9)), stored):
                unfinished = (row for row in rows.deliveries if row.state in ("deferred", "held"))
                own = [part for row in unfinished for part in row.own_replies or [row] if address in part.recipients]
                assert [words in part.reason for part in own] == [True] * (status in ("waiting", "held"))


def test_the_timeline_says_for_whom_a_host_has_accepted_a_message(mesh):
    mesh.host("provider")
    mesh.relay("a", exits=["provider"])
    mesh.answer("provider", HostReply(REFUSALS[0], recipient="ann@example.org"))
    mesh.send("a", ["ann@example.org", "bob@example.org"])
    mesh.run(5)
    (own,) = find_mail(Cluster(mesh), pb.MailFilter(words=["ann@example.org"]), with_events=True).messages
    assert [event.event for event in own.timeline] == ["accepted", "deferred"]
    (message,) = find_mail(Cluster(mesh), pb.MailFilter(), with_events=True).messages
    (delivered,) = [event for event in message.timeline if event.event == "delivered"]
    assert delivered.detail.startswith("for bob@example.org; ")


def test_a_delay_is_not_explained_with_the_reply_to_another_delivery(mesh):
    mesh.host("provider")
    mesh.relay("a", exits=["provider"])
    full = HostReply(REFUSALS[0], recipient="ann@example.org")
    mesh.answer("provider", full, HostReply(REFUSALS[1], recipient="bob@example.org"))
    mesh.send("a", ["ann@example.org", "bob@example.org"])
    mesh.run(3)
    bob = pb.Selection(recipients=["bob@example.org"])
    call(mesh, "a", "ChangeQueue", pb.ChangeQueueRequest(action="hold", selection=bob))
    mesh.answer("provider", full)
    mesh.run(15)
    call(mesh, "a", "ChangeQueue", pb.ChangeQueueRequest(action="release", selection=bob))
    mesh.run(3)
    wanted = pb.MailFilter(words=["bob@example.org"])
    lead = list_fates(find_mail(Cluster(mesh), wanted).messages[0], wanted).lead
    assert (lead.status, lead.cause) == ("delivered", f"provider said: {REFUSALS[1]}")


def test_recipients_with_one_reply_are_not_named_in_the_history(mesh):
    mesh.host("provider")
    mesh.relay("a", exits=["provider"])
    mesh.answer("provider", HostReply(REFUSALS[0]))
    mesh.send("a", [f"user{number}@example.org" for number in range(50)])
    mesh.run(5)
    (delivery,) = call(mesh, "a", "GetQueue", pb.GetQueueRequest(limit=9)).deliveries
    history = call(mesh, "a", "GetMessage", pb.GetMessageRequest(queue_id=delivery.queue_id)).history
    assert (delivery.last_reply, list(delivery.own_replies)) == (REFUSALS[0], [])
    assert not any("user49@" in note.detail for note in history)
