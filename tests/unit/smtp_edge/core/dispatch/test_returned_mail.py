"""Mail that comes back to the cluster is counted, shown and finally deferred."""

from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from smtp_edge.base.monitoring.problems import Problems
from smtp_edge.base.smtp.headers.received import build_received
from smtp_edge.core.dispatch.accept.acceptor import QueueAcceptor
from smtp_edge.core.dispatch.returned_mail import CIRCLING, LOOPING, ReturnedMail, count_visits
from smtp_edge.envelope import Client, Envelope, MailData, ReceivedMessage, Recipient
from smtp_edge.reply import Reply
from tests.unit.smtp_edge.core.dispatch.fakes import Bench, Ordered, message
from tests.waiting import until

ANN, BOB = "ann@example.net", "bob@example.net"
MEMBERS = {"a.test", "b.test"}
FOREIGN = b"Received: from a.test\r\n\tby spare.test (Postfix) with ESMTP id 1;\r\n\tThu, 1 Jan 2026 00:00:00 +0000\r\n"
CLIENT = Client("192.0.2.9", helo="spare.test", protocol="ESMTP")


def by(hostname: str, *recipients: str, client: Client = CLIENT) -> bytes:
    named = [Recipient(address) for address in recipients or (ANN,)]
    return build_received(client, hostname=hostname, queue_id="Q1", at=datetime.now(UTC), recipients=named, tls="")


TRANSFER = by("b.test", client=replace(CLIENT, peer_id="a" * 32))


@pytest.mark.parametrize(
    ("header", "recipients", "visits"),
    [
        (FOREIGN + by("B.test") + by("a.test"), [ANN], 1),
        ((FOREIGN + by("a.test")) * 3, [ANN], 3),
        ((FOREIGN + by("a.test", ANN, BOB)) * 3, [ANN, BOB], 3),
        ((by("a.test") + by("b.test")) * 4, [ANN], 2),
        ((FOREIGN + by("a.test")) * 3, [BOB], 0),
        (FOREIGN + by("other-cluster.test"), [ANN], 0),
    ],
    ids=["two relays", "three rounds", "two recipients", "listener to listener", "forwarded", "another cluster"],
)
def test_visits_are_counted_for_the_same_recipients(header: bytes, recipients: list[str], visits: int) -> None:
    assert count_visits(header, MEMBERS, recipients) == visits


@given(st.lists(st.binary(max_size=20) | st.sampled_from([FOREIGN, by("a.test"), b"Received:", b"\r\n\t", b" for <"])))
def test_no_header_has_more_visits_than_fields_of_members(parts: list[bytes]) -> None:
    assert count_visits(b"".join(parts), MEMBERS, [ANN]) <= b"".join(parts).count(b"by a.test")


@pytest.mark.parametrize(
    ("rounds", "class_id", "warned", "refusal"),
    [
        (1, "mx:example.net", 0, None),
        (2, "mx:example.net", 1, None),
        (4, "mx:example.net", 1, CIRCLING),
        (4, "out", 0, None),
    ],
)
def test_direct_mail_that_circles_is_shown_and_then_deferred(
    rounds: int, class_id: str, warned: int, refusal: Reply | None
) -> None:
    problems = Problems()
    header = (FOREIGN + by("a.test")) * rounds + b"\r\n"
    message = ReceivedMessage(
        CLIENT, Envelope("sue@example.org", (Recipient(ANN),)), MailData(len(header), inline=header, header=header)
    )
    assert ReturnedMail(problems, lambda: MEMBERS).check(message, [class_id]) == refusal
    assert len(problems.current()) == warned


@pytest.mark.parametrize(
    ("header", "refusal"),
    [
        (by("a.test") * 4 + FOREIGN, LOOPING),
        ((by("a.test") + TRANSFER) * 4, LOOPING),
        (by("a.test", ANN, BOB) * 4, LOOPING),
        (by("a.test") * 3 + FOREIGN + by("a.test"), None),
        (TRANSFER * 9 + by("a.test"), None),
        (by("a.test") * 2 + by("a.test", BOB) * 2, None),
    ],
    ids=["itself", "through a peer", "two recipients", "three filters", "many transfers", "forwarded"],
)
def test_mail_whose_next_hop_is_the_cluster_is_deferred_and_shown(header: bytes, refusal: Reply | None) -> None:
    problems = Problems()
    message = ReceivedMessage(CLIENT, Envelope("", (Recipient(ANN),)), MailData(0, inline=b"", header=header))
    assert ReturnedMail(problems, lambda: MEMBERS).check(message, ["out"]) == refusal
    assert len(problems.current()) == bool(refusal)


@pytest.mark.parametrize("header", [by("a.test") * 4, (FOREIGN + by("a.test")) * 4], ids=["itself", "through others"])
def test_the_fields_of_a_stranger_cause_only_a_note_and_end_no_warning(header: bytes) -> None:
    returned = ReturnedMail(problems := Problems(), lambda: MEMBERS)
    message = ReceivedMessage(CLIENT, Envelope("", (Recipient(ANN),)), MailData(0, inline=b"", header=header))
    assert returned.check(replace(message, stranger=True), ["mx:example.net"]) is not None
    assert [it.level.word for it in problems.current()] == ["note"]
    returned.check(message, ["mx:example.net"])
    returned.check(replace(message, stranger=True), ["mx:example.net"])
    assert [it.level.word for it in problems.current()] == ["warning", "note"]


@pytest.mark.parametrize(("rounds", "refusal"), [(6, None), (9, None), (10, LOOPING)])
def test_each_listener_with_a_route_of_its_own_allows_another_round(rounds: int, refusal: Reply | None) -> None:
    data = MailData(0, inline=b"", header=by("a.test") * rounds)
    message = ReceivedMessage(CLIENT, Envelope("", (Recipient(ANN),)), data)
    assert ReturnedMail(Problems(), lambda: MEMBERS).check(message, ["out"], routed_listeners=6) == refusal


@pytest.mark.parametrize("grows", [b"", b"X-Scanned: yes\r\n"], ids=["without an id", "with a filter"])
async def test_a_loop_is_noticed_at_a_listener_that_omits_received(tmp_path: Path, grows: bytes) -> None:
    body, replies = b"Message-ID: <1@a.test>\r\n" * bool(grows) + b"Subject: a\r\n\r\n", list[Reply]()
    async with Bench(tmp_path, Ordered("host:a")) as bench:
        acceptor = QueueAcceptor(
            bench.context, bench.dispatcher, lambda _: None, member_names=lambda: [bench.configuration.hostname]
        )
        while len(replies) < 25 and LOOPING not in replies:
            replies.append(await acceptor.accept(replace(message(body=body), traced=False)))
            if replies[-1].positive:
                await until(lambda: len(bench.client.attempts) == len(replies))
                body = bench.client.attempts[-1][1].prefix + grows + body
    assert replies[-1] == LOOPING
    assert [job.prefix for _, job in bench.client.attempts[:4]] == [b""] * 4
    assert b"client.test" not in body
