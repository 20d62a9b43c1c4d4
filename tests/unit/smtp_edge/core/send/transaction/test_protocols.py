"""LMTP, CHUNKING, LIMITS, HELO: what a next hop speaks besides plain ESMTP, and what it cannot."""

from collections.abc import AsyncIterator, Callable
from dataclasses import replace
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from router.decision import Hop, OutcomeKind
from smtp_edge.base.smtp.dot_stuffing import Unstuff
from smtp_edge.core.send.attempt import DeliveryJob
from smtp_edge.core.send.connection.limits_extension import PeerLimits, choose_recipients, parse_limits
from smtp_edge.core.send.delivery_client import DeliveryClient
from smtp_edge.core.send.transaction.mail_data import CHUNK_BYTES
from smtp_edge.envelope import BodyType, MailData, Recipient
from tests.support.parts.clients import build_client, build_target
from tests.support.servers.certificates import issue, server_context
from tests.unit.smtp_edge.core.send.jobs import ANN, BOB, BODY, HOST, PREFIX, codes, job, target
from tests.unit.smtp_edge.core.send.sending import send_and_wait
from tests.unit.smtp_edge.core.send.servers import DROP, KEYWORDS, Script, smtp_server

CAROL = Recipient("carol@other.test")
TAKEN = "250 2.0.0 Ok"
LMTP_WORDS = ("PIPELINING", "8BITMIME")


@pytest.fixture
async def client() -> AsyncIterator[DeliveryClient]:
    made = build_client(connect_timeout_s=1, attempt_timeout_s=0.5)
    yield made
    await made.close()


# -- LMTP --------------------------------------------------------------------------------------------------------------


def answer(**replies: str) -> Callable[[str], str]:
    return lambda recipient: replies.get(recipient.partition("@")[0], TAKEN)


@pytest.mark.parametrize("keywords", [LMTP_WORDS, (), ("CHUNKING",)])
@pytest.mark.rfc("2033 4.1", "2033 4.2a", "2033 4.2b", "2033 4.3")
async def test_lmtp_answers_for_each_recipient(client: DeliveryClient, keywords: tuple[str, ...]) -> None:
    script = Script(keywords=keywords, finals=answer(bob="452 4.2.2 over quota", carol="550 5.2.1 disabled"))
    async with smtp_server(script) as server:
        result = await send_and_wait(client, target(server, protocol="lmtp"), job(ANN, BOB, CAROL))
        assert (result.kind, codes(result), result.delivered) == (OutcomeKind.ACCEPTED, [250, 452, 550], True)
        assert server.seen.said("LHLO") == ["LHLO relay.test"]
        assert server.seen.said("EHLO") == []
        again = await send_and_wait(client, target(server, protocol="lmtp"), job(ANN))
        assert (again.kind, server.seen.connections) == (OutcomeKind.ACCEPTED, 1)


@pytest.mark.rfc("2033 4.2a")
async def test_lmtp_waits_for_no_reply_for_those_refused_at_rcpt(client: DeliveryClient) -> None:
    script = Script(keywords=LMTP_WORDS, rcpt=lambda line: "550 5.1.1 who" if "bob" in line else TAKEN, finals=answer())
    async with smtp_server(script) as server:
        result = await send_and_wait(client, target(server, protocol="lmtp"), job(ANN, BOB, CAROL))
        assert codes(result) == [250, 550, 250]


@pytest.mark.rfc("2033 4.2b")
async def test_a_connection_lost_among_the_replies_leaves_the_rest_in_doubt(client: DeliveryClient) -> None:
    async with smtp_server(Script(keywords=LMTP_WORDS, finals=answer(bob=DROP))) as server:
        result = await send_and_wait(client, target(server, protocol="lmtp"), job(ANN, BOB, CAROL))
        assert (result.kind, codes(result)) == (OutcomeKind.IN_DOUBT, [250, None, None])


async def test_all_refused_after_the_dot(client: DeliveryClient) -> None:
    async with smtp_server(Script(keywords=LMTP_WORDS, finals=lambda _: "452 4.2.2 over quota")) as server:
        result = await send_and_wait(client, target(server, protocol="lmtp"), job(ANN, BOB))
        assert (result.kind, codes(result)) == (OutcomeKind.MESSAGE_REFUSED, [452, 452])


async def test_lmtp_over_a_unix_socket(client: DeliveryClient, tmp_path: Path) -> None:
    path = tmp_path / "lmtp"
    async with smtp_server(Script(keywords=LMTP_WORDS, finals=answer()), path=path) as server:
        result = await send_and_wait(client, build_target(HOST, "", 25, protocol="lmtp", socket=path), job(ANN))
        assert (result.kind, result.remote) == (OutcomeKind.ACCEPTED, str(path))
        assert server.seen.bodies == [PREFIX + BODY]
    client.forget(HOST)
    result = await send_and_wait(client, build_target(HOST, "", 25, protocol="lmtp", socket=path), job(ANN))
    assert result.kind is OutcomeKind.CONNECT_FAILED


@pytest.mark.rfc("2033 4.1")
async def test_a_server_that_speaks_no_lmtp_is_not_greeted_otherwise(client: DeliveryClient) -> None:
    async with smtp_server(Script(ehlo="500 5.5.1 what")) as server:
        result = await send_and_wait(client, target(server, protocol="lmtp"), job())
        assert (result.kind, result.reason) == (OutcomeKind.HOP_TEMPFAIL, "LHLO: 500 5.5.1 what")
        assert server.seen.said("HELO") == []


# -- CHUNKING ----------------------------------------------------------------------------------------------------------

UNSTUFFED = PREFIX + b"Subject: x\r\n\r\n.hello\r\n"


@pytest.mark.parametrize(
    ("keywords", "body_type", "chunks"),
    [
        ((*KEYWORDS, "CHUNKING"), BodyType.SEVEN_BIT, []),
        (("CHUNKING",), BodyType.SEVEN_BIT, [f"BDAT {len(UNSTUFFED)} LAST"]),
        ((*KEYWORDS, "CHUNKING", "BINARYMIME"), BodyType.BINARY_MIME, [f"BDAT {len(UNSTUFFED)} LAST"]),
    ],
)
@pytest.mark.rfc("3030 2h")
async def test_bdat_is_used_where_it_must_be_and_where_it_saves_a_round_trip(
    client: DeliveryClient, keywords: tuple[str, ...], body_type: BodyType, chunks: list[str]
) -> None:
    async with smtp_server(Script(keywords=keywords)) as server:
        result = await send_and_wait(client, target(server), job(body_type=body_type))
        assert (result.kind, server.seen.chunks) == (OutcomeKind.ACCEPTED, chunks)
        assert server.seen.bodies == [UNSTUFFED if chunks else PREFIX + BODY]
        assert ("BODY=BINARYMIME" in server.seen.said("MAIL")[0]) is (body_type is BodyType.BINARY_MIME)


def spooled(tmp_path: Path, body: bytes, **changes: object) -> DeliveryJob:
    path = tmp_path / "spooled"
    path.write_bytes(body)
    return replace(job(**changes), data=MailData(len(body), path=path, header=b"Subject: x\r\n\r\n"))  # type: ignore[arg-type]


@pytest.mark.rfc("3030 2h")
async def test_a_spool_file_goes_out_in_chunks_unstuffed(client: DeliveryClient, tmp_path: Path) -> None:
    body = b"Subject: large\r\n\r\n" + b"..dots\r\nplain\r\n" * 40_000
    async with smtp_server(Script(keywords=("CHUNKING",))) as server:
        result = await send_and_wait(client, target(server), spooled(tmp_path, body))
        assert result.kind is OutcomeKind.ACCEPTED
        assert server.seen.bodies == [PREFIX + body.replace(b"\r\n..", b"\r\n.")]
        assert len(server.seen.chunks) >= 2
        assert all(int(chunk.split()[1]) <= CHUNK_BYTES for chunk in server.seen.chunks)
        assert [chunk.endswith("LAST") for chunk in server.seen.chunks].index(True) == len(server.seen.chunks) - 1


@pytest.mark.parametrize("reply", ["552 5.3.4 too much", "451 4.3.0 broken"])
@pytest.mark.rfc("3030 2g")
async def test_a_chunk_that_is_refused_ends_the_transfer(client: DeliveryClient, tmp_path: Path, reply: str) -> None:
    body = b"Subject: large\r\n\r\n" + b"0123456789\r\n" * 60_000
    script = Script(keywords=("CHUNKING",), data=reply)
    async with smtp_server(script) as server:
        result = await send_and_wait(client, target(server), spooled(tmp_path, body))
        assert (result.kind, codes(result)) == (OutcomeKind.MESSAGE_REFUSED, [int(reply[:3])])
        assert server.seen.bodies == []
        script.data = "354 again"
        assert (await send_and_wait(client, target(server), job())).kind is OutcomeKind.ACCEPTED
        assert server.seen.connections == 1


async def test_doubt_begins_with_the_last_chunk(client: DeliveryClient) -> None:
    async with smtp_server(Script(keywords=("CHUNKING",), final=DROP)) as server:
        assert (await send_and_wait(client, target(server), job())).kind is OutcomeKind.IN_DOUBT


@pytest.mark.slow
@given(st.lists(st.sampled_from([b"\r\n", b"\r", b"\n", b".", b"..", b"x", b""]), max_size=20), st.data())
def test_unstuffing_does_not_depend_on_how_data_is_cut(parts: list[bytes], data: st.DataObject) -> None:
    body = b"".join(parts)
    stuffed = (b"\r\n" + body).replace(b"\r\n.", b"\r\n..")[2:]
    cuts = sorted(data.draw(st.lists(st.integers(0, len(stuffed)), max_size=5)))
    unstuff = Unstuff()
    pieces = [stuffed[start:end] for start, end in zip([0, *cuts], [*cuts, len(stuffed)], strict=True)]
    assert b"".join([*(unstuff.feed(piece) for piece in pieces), unstuff.finish()]) == body


# -- LIMITS ------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("argument", "limits"),
    [
        ("MAILMAX=10 RCPTMAX=100 RCPTDOMAINMAX=2", PeerLimits(10, 100, 2)),
        ("rcptmax=5 FUTURE=7 FLAG", PeerLimits(0, 5, 0)),
        ("RCPTMAX=0 MAILMAX=-1 RCPTDOMAINMAX=x", PeerLimits()),
        ("RCPTMAX=12345678", PeerLimits()),
        ("", PeerLimits()),
    ],
)
@pytest.mark.rfc("9422 3b")
def test_limits(argument: str, limits: PeerLimits) -> None:
    assert parse_limits(argument) == limits


@pytest.mark.rfc("9422 4.3")
def test_recipients_are_chosen_in_order_and_by_domain() -> None:
    people = [Recipient(f"p@{domain}.test") for domain in "abacb"]
    assert choose_recipients(PeerLimits(0, 2, 0), set(), people) == [0, 1]
    assert choose_recipients(PeerLimits(0, 0, 1), set(), people) == [0, 2]
    named = {"c.test"}
    assert choose_recipients(PeerLimits(0, 0, 2), named, people) == [0, 2, 3]
    assert named == {"c.test", "a.test"}
    assert choose_recipients(PeerLimits(0, 0, 1), {"x.test"}, people) == []


CROWD = [Recipient(f"p{n}@example.org") for n in range(7)]


@pytest.mark.parametrize("keywords", [KEYWORDS, ()])
@pytest.mark.rfc("9422 4.2")
async def test_more_recipients_than_a_transaction_takes_are_left_out(
    client: DeliveryClient, keywords: tuple[str, ...]
) -> None:
    async with smtp_server(Script(keywords=(*keywords, "LIMITS RCPTMAX=3"))) as server:
        result = await send_and_wait(client, target(server), job(*CROWD))
        assert (codes(result), result.left_out, result.recipients_max) == ([250] * 3 + [None] * 4, (3, 4, 5, 6), 3)
        assert [len(group) for group in server.seen.accepted] == [3]
        assert server.seen.connections == 1


@pytest.mark.rfc("9422 4.3")
async def test_domains_beyond_the_limit_get_another_session(client: DeliveryClient) -> None:
    async with smtp_server(Script(keywords=(*KEYWORDS, "LIMITS RCPTDOMAINMAX=1"))) as server:
        result = await send_and_wait(client, target(server), job(ANN, CAROL, BOB))
        assert (codes(result), result.left_out) == ([250, None, 250], (1,))
        await send_and_wait(client, target(server), job(CAROL))
        assert server.seen.accepted == [("ann@example.org", "bob@example.org"), ("carol@other.test",)]
        assert server.seen.connections == 2
        await send_and_wait(client, target(server), job(CAROL))
        assert server.seen.connections == 2, "a session that has named the domain takes more of it"


@pytest.mark.rfc("9422 4.1")
async def test_a_session_ends_after_as_many_messages_as_the_remote_wants(client: DeliveryClient) -> None:
    async with smtp_server(Script(keywords=(*KEYWORDS, "LIMITS MAILMAX=2"))) as server:
        for _ in range(4):
            await send_and_wait(client, target(server), job())
        assert server.seen.connections == 2


@pytest.mark.parametrize("too_many", ["452 4.5.3 too many", "552 5.5.3 too many", "552 too many", "550 5.5.3 Too many"])
@pytest.mark.parametrize(
    ("first", "final", "code"), [("250 Ok", "250 Ok", 250), ("250 Ok", "451 Later", 451), ("551 Gone", "250 Ok", 551)]
)
@pytest.mark.rfc("5321 4.5.3.1.10b")
async def test_recipients_that_were_too_many_are_left_out(client, too_many, first, final, code) -> None:
    replies = iter([first] * 2 + [too_many] * 3)
    async with smtp_server(Script(rcpt=lambda _line: next(replies), final=final)) as server:
        result = await send_and_wait(client, target(server), job(*CROWD[:5]))
    assert (codes(result), result.left_out, result.recipients_max) == ([code] * 2 + [None] * 3, (2, 3, 4), 2)
    assert result.reply.code == code


async def test_recipients_are_not_retried_if_the_host_accepted_none(client: DeliveryClient) -> None:
    async with smtp_server(Script(rcpt=lambda line: "452 4.5.3 too many recipients")) as server:
        result = await send_and_wait(client, target(server), job(*CROWD))
        assert (result.kind, codes(result)) == (OutcomeKind.MESSAGE_REFUSED, [452] * 7)
        assert len(server.seen.said("MAIL")) == 1


async def test_recipients_that_were_left_out_are_not_in_doubt(client: DeliveryClient) -> None:
    async with smtp_server(Script(keywords=(*KEYWORDS, "LIMITS RCPTMAX=3"), final=DROP)) as server:
        result = await send_and_wait(client, target(server), job(*CROWD))
    assert (result.kind, result.left_out) == (OutcomeKind.IN_DOUBT, (3, 4, 5, 6))


# -- old and odd servers -----------------------------------------------------------------------------------------------


async def test_a_host_sees_the_address_and_the_name_that_are_set_for_it(client: DeliveryClient) -> None:
    async with smtp_server(Script()) as server:
        plain = target(server)
        chosen = replace(plain, hop=Hop.parse("host:b"), source=("127.0.0.3",), helo="out.example.org")
        for one in (plain, chosen):
            assert (await send_and_wait(client, one, job())).kind is OutcomeKind.ACCEPTED
        assert server.seen.clients == ["127.0.0.1", "127.0.0.3"]
        assert server.seen.said("EHLO") == ["EHLO relay.test", "EHLO out.example.org"]


@pytest.mark.parametrize("answer", ["500 what", "502 5.5.1 not implemented", "550 no"])
@pytest.mark.rfc("5321 3.2b")
async def test_helo_where_ehlo_is_unknown(client: DeliveryClient, answer: str) -> None:
    async with smtp_server(Script(ehlo=answer)) as server:
        result = await send_and_wait(client, target(server), job())
        assert result.kind is OutcomeKind.ACCEPTED
        assert server.seen.said("MAIL") == ["MAIL FROM:<sue@example.net>"]


async def test_refused_by_helo_as_well(client: DeliveryClient) -> None:
    async with smtp_server(Script(ehlo="500 what", helo="501 no")) as server:
        result = await send_and_wait(client, target(server), job())
        assert (result.kind, result.reason) == (OutcomeKind.HOP_TEMPFAIL, "HELO: 501 no")


@pytest.mark.rfc("5321 4.2c")
async def test_an_ehlo_answer_of_many_words_is_read_to_its_end(client: DeliveryClient) -> None:
    words = tuple(f"X-WORD-{number} with some arguments" for number in range(60))
    async with smtp_server(Script(keywords=(*words, "DSN"))) as server:
        result = await send_and_wait(client, target(server), job())
        assert result.takes_reports


@pytest.mark.parametrize(
    ("offered", "said"),
    [
        ("AUTH LOGIN", ["AUTH LOGIN"]),
        ("AUTH CRAM-MD5 LOGIN PLAIN", ["AUTH PLAIN AHN1ZQBzZWNyZXQ="]),
        ("AUTH=LOGIN", ["AUTH LOGIN"]),
        ("AUTH GSSAPI", []),
    ],
)
@pytest.mark.rfc("4954 4i")
async def test_authentication_takes_what_is_offered(
    client: DeliveryClient, tmp_path: Path, offered: str, said: list[str]
) -> None:
    context = server_context(issue("x", names=("x.test",)).write(tmp_path / "x.pem"))
    secret = tmp_path / "password"
    secret.write_text("secret\n")
    script = Script(keywords=("STARTTLS",), keywords_tls=(offered,), context=context)
    async with smtp_server(script) as server:
        chosen = target(server, user="sue", password_file=secret, tls="encrypted")
        result = await send_and_wait(client, chosen, job())
        assert server.seen.said("AUTH") == said
        if not said:
            assert (result.kind, result.reason) == (
                OutcomeKind.HOP_TEMPFAIL,
                "AUTH: 504 5.5.4 the host offers no mechanism that we may use (PLAIN LOGIN CRAM-MD5); it offers GSSAPI",
            )


async def test_too_many_recipients_is_not_read_as_a_refusal(client: DeliveryClient) -> None:
    replies = iter(("550 5.1.1 no such user", "250 ok", "452 4.5.3 too many"))
    recipients = [Recipient(f"{name}@example.org") for name in ("gone", "here", "lost")]
    async with smtp_server(Script(rcpt=lambda line: next(replies))) as server:
        result = await send_and_wait(client, target(server), job(*recipients))
    assert [reading and reading.about for reading in result.readings] == ["recipient", None, None]
    assert result.reading is result.readings[0]
