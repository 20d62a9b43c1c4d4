"""Signatures that somebody else's code verifies: Debian's dkimpy, with our key in place of the DNS."""

import asyncio
import base64
import email
import re
import threading
from pathlib import Path

import pytest
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from smtp_edge.base.smtp.dot_stuffing import DotStuffing, unstuff
from smtp_edge.base.smtp.headers.mailboxes import find_author_domain
from smtp_edge.base.smtp.mime.conversion import SEVEN_BIT, convert_message
from smtp_edge.config.settings import SinkSettings
from smtp_edge.config.values.section import parse_section
from smtp_edge.envelope import Envelope, MailData, Recipient
from smtp_edge.features.builtin_sinks.authres.body_hash import BodyHash, BodyHashParameters
from smtp_edge.features.builtin_sinks.dkim.sink import DKIM, LOOP_BYTES_MAX, feed_all_but_last
from smtp_edge.sinks.api import Message, Sink
from smtp_edge.sinks.engine.chain import ConfiguredSink, SinkChain, SinkError
from smtp_edge.sinks.engine.loading import load_sinks
from smtp_edge.sinks.engine.originated import edit_own
from smtp_edge.sinks.message.new_body import CHUNK_BYTES, read_stuffed
from smtp_edge.sinks.testing import ask, originate
from tests.long_form import FULL, for_release
from tests.support.parts.dkimpy import is_signed
from tests.unit.smtp_edge.features.builtin_sinks.dkim_keys import Key, verifies, write
from tests.unit.smtp_edge.features.builtin_sinks.lists.expanding import make_message

MAIL = (
    b"Received: x\r\nFrom: Sue <sue@example.org>\r\nTo: ann@a.test,\r\n\tbob@b.test\r\n"
    b"Subject:  a   long\r\n subject \r\nDate: x\r\n\r\nHello  \r\n.dot\r\n\r\n\tworld\t\t!\r\n\r\n\r\n"
)


async def test_only_the_signers_of_the_authors_domain_are_asked(tmp_path):
    asked = []

    class Counted(DKIM):
        async def data(self, message):
            asked.extend(self.author_domains)
            await super().data(message)

    key = str(write(tmp_path, ed25519.Ed25519PrivateKey.generate()))
    domains = ["a.example", "org", "b.example", "example.org", "sub.example.org"]
    outcome = await ask([ConfiguredSink(name, Counted(name, "mesh", key)) for name in domains], MAIL)
    assert asked == ["org", "example.org"]
    assert outcome.content.count(b"DKIM-Signature") == 2


async def test_the_signer_follows_an_author_that_an_earlier_sink_has_changed(tmp_path):
    class Renamer(Sink):
        signs = True

        async def data(self, message):
            message.remove_header("From")
            message.add_header("From", "sue@new.example")

    key = str(write(tmp_path, ed25519.Ed25519PrivateKey.generate()))
    sinks = [DKIM("a.example", "mesh", key), Renamer(), DKIM("new.example", "mesh", key)]
    outcome = await ask([ConfiguredSink(str(number), sink) for number, sink in enumerate(sinks)], MAIL)
    assert b"d=new.example" in outcome.content


@pytest.mark.parametrize("part", ["n", "e", "d", "p", "q", "dmp1", "dmq1", "iqmp"])
def test_a_key_with_a_damaged_number_is_refused(tmp_path, rsa_key, part):
    numbers = rsa_key.private_numbers()
    value = getattr(numbers.public_numbers if part in "ne" else numbers, part)
    size = (value.bit_length() + 7) // 8
    whole = rsa_key.private_bytes(Encoding.DER, PrivateFormat.PKCS8, NoEncryption())
    damaged = base64.encodebytes(whole.replace(value.to_bytes(size), (value ^ 2).to_bytes(size), 1))
    (tmp_path / "key.pem").write_bytes(b"-----BEGIN PRIVATE KEY-----\n%b-----END PRIVATE KEY-----\n" % damaged)
    with pytest.raises(ValueError, match=r"key\.pem"):
        DKIM("example.org", "mesh", str(tmp_path / "key.pem"))


@pytest.fixture
def signer(tmp_path: Path, rsa_key: rsa.RSAPrivateKey) -> DKIM:
    return DKIM("example.org", "mesh", str(write(tmp_path, rsa_key)), now=lambda: 1_780_000_000)


async def sign(key: Path, mail: bytes) -> bytes:
    return (await ask(DKIM("example.org", "mesh", str(key), now=lambda: 1_780_000_000), mail)).content


@pytest.fixture(scope="module")
def rsa_key() -> rsa.RSAPrivateKey:
    return rsa.generate_private_key(65537, 2048)


@pytest.mark.parametrize("kind", ["rsa", *for_release("ed25519")])
async def test_the_signature_verifies_until_something_signed_changes(
    tmp_path: Path, rsa_key: rsa.RSAPrivateKey, kind: str
) -> None:
    key: Key = rsa_key if kind == "rsa" else ed25519.Ed25519PrivateKey.generate()
    signed = await sign(write(tmp_path, key), MAIL)
    assert signed.endswith(MAIL)
    assert signed.startswith(b"DKIM-Signature: v=1; a=" + kind.encode())
    assert all(len(line) <= 78 for line in signed.partition(b"Received")[0].split(b"\r\n"))
    assert verifies(signed, key)
    changed = (
        (b"world", b"World"),
        (b"Subject:  a", b"Subject: b"),
        (b"Date:", b"Date: y\r\nDate:"),
        (b"From:", b"From: eve@example.org\r\nFrom:"),
        (b"Hello", b"Reply-To: eve@example.org\r\n\r\nHello"),
    )
    for old, new in changed[:-1]:
        assert not verifies(signed.replace(old, new, 1), key), old
    assert not verifies(signed.replace(b"Received: x", b"Received: x\r\nReply-To: eve@e.test"), key), "oversigned"
    assert verifies(signed.replace(b"Received: x", b"Received: y\r\nX-New: z"), key), "relays may do that"
    assert verifies(signed.replace(b"  a   long", b" a long").replace(b"Hello  ", b"Hello"), key), "relaxed"


async def test_the_signature_survives_fields_that_lists_and_relays_add(
    tmp_path: Path, rsa_key: rsa.RSAPrivateKey
) -> None:
    signed = await sign(write(tmp_path, rsa_key), b"From: sue@example.org\r\nSubject: x\r\n\r\nhello\r\n")
    added = (
        b"Sender: talk-bounces@lists.test\r\nPrecedence: list\r\nList-Id: <talk.lists.test>\r\n"
        b"List-Help: <mailto:a@b>\r\nList-Post: <mailto:a@b>\r\nList-Owner: <mailto:a@b>\r\nList-Archive: <https://b/>\r\n"
        b"List-Subscribe: <mailto:a@b>\r\nList-Unsubscribe: <mailto:a@b>\r\n"
        b"List-Unsubscribe-Post: List-Unsubscribe=One-Click\r\nDate: x\r\nMessage-ID: <x@y>\r\nMIME-Version: 1.0\r\n"
    )
    assert verifies(signed.replace(b"Subject:", added + b"Subject:"), rsa_key)


async def test_fields_of_a_list_are_signed_where_present(tmp_path: Path, rsa_key: rsa.RSAPrivateKey) -> None:
    mail = b"From: sue@example.org\r\nList-Unsubscribe: <https://x.test/1>\r\n\r\nhello\r\n"
    signed = await sign(write(tmp_path, rsa_key), mail)
    assert verifies(signed, rsa_key)
    assert not verifies(signed.replace(b"x.test/1", b"x.test/2"), rsa_key)


async def test_a_list_signs_the_posts_of_others(tmp_path: Path, rsa_key: rsa.RSAPrivateKey) -> None:
    post = b"From: eve@e.test\r\nList-Id: <talk.example.org>\r\n\r\nhello\r\n"
    sink = DKIM("example.org", "mesh", str(write(tmp_path, rsa_key)), mail="originated")
    assert verifies(await originate(sink, post, sender="talk-bounces@example.org"), rsa_key)
    assert await originate(sink, post, sender="eve@e.test") == post
    assert await ask(sink, MAIL) == await ask(DKIM("example.net", "mesh", str(tmp_path / "key.pem")), MAIL)


@settings(deadline=None, max_examples=25 if FULL else 10, suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(
    st.lists(st.sampled_from([b"a b\r\n", b"\r\n", b" \t\r\n", b".\r\n", b"x  \r\n", b"\t\ty\r\n", b"end"]), max_size=8)
)
async def test_any_body_verifies(signer: DKIM, rsa_key: rsa.RSAPrivateKey, lines: list[bytes]) -> None:
    body = b"".join(line for line in lines if line != b"end") + (b"end\r\n" if b"end" in lines else b"")
    assert verifies((await ask(signer, b"From: sue@example.org\r\n\r\n" + body)).content, rsa_key)


@pytest.mark.parametrize(("lines", "trips"), [(1, 0), (2500, 1), (9000, 3)])
async def test_a_body_is_hashed_in_few_trips_to_a_thread(signer, rsa_key, monkeypatch, lines, trips):
    threads = []
    feed = BodyHash.feed

    def record_thread(body_hash, chunk):
        if threading.current_thread() is threading.main_thread():
            assert len(chunk) <= LOOP_BYTES_MAX
        else:
            threads.append(threading.current_thread())
        feed(body_hash, chunk)

    monkeypatch.setattr(BodyHash, "feed", record_thread)
    signed = await ask(signer, b"From: sue@example.org\r\n\r\n" + (b"x" * 76 + b"\r\n") * lines)
    assert verifies(signed.content, rsa_key)
    assert len(threads) == trips


async def hash_body(chunks):
    body_hash = BodyHash(BodyHashParameters(relaxed=True))
    body_hash.feed(await feed_all_but_last(body_hash, chunks))
    return body_hash.finish()


@given(st.binary(max_size=60), st.integers(1, 7))
def test_the_body_hash_does_not_depend_on_how_it_is_cut(body, step):
    def hash_in_steps(size):
        body_hash = BodyHash(BodyHashParameters(relaxed=True))
        for at in range(0, len(body), size):
            body_hash.feed(body[at : at + size])
        return body_hash.finish()

    assert hash_in_steps(step) == hash_in_steps(1000)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("author", "signed"),
    [
        ("sue@example.org", True),
        ('"a, b" <Sue@Sub.Example.ORG> (me)', True),
        ('"sue@example.org" <eve@e.test>', False),
        ("sue@notexample.org", False),
        ("sue@example.org, eve@e.test", False),
        ("sue", False),
    ],
)
async def test_only_mail_of_the_domain_is_signed(
    tmp_path: Path, rsa_key: rsa.RSAPrivateKey, author: str, signed: bool
) -> None:
    mail = f"From: {author}\r\n\r\nx\r\n".encode()
    assert ((await sign(write(tmp_path, rsa_key), mail)) != mail) is signed
    twice = b"From: sue@example.org\r\nFrom: eve@e.test\r\n\r\nx\r\n"
    assert await sign(write(tmp_path, rsa_key), twice) == twice
    assert find_author_domain([]) == ""
    assert find_author_domain(["sue@example.org <sue@Example.org>"]) == "example.org"


def load(directory: Path, *priorities: int, **given: object) -> None:
    with_ = {"domain": "example.org", "selector": "s", "key": str(directory / "key.pem"), **given}
    sections: list[dict[str, object]] = [{"use": "dkim", "with": with_, "priority": priorities[0]}]
    sections += [{"use": "clamav", "with": {"address": "a:1"}, "priority": priority} for priority in priorities[1:]]
    load_sinks([parse_section(SinkSettings, section) for section in sections])


@pytest.mark.slow
def test_a_sink_that_may_edit_mail_cannot_follow_a_signer(tmp_path: Path, rsa_key: rsa.RSAPrivateKey) -> None:
    write(tmp_path, rsa_key)
    load(tmp_path, 10, 5, 9)
    with pytest.raises(SinkError, match="sink clamav-2 may change what dkim has signed"):
        load(tmp_path, 10, 5, 11)


def test_keys_and_names_that_mean_nothing_are_named(tmp_path: Path, rsa_key: rsa.RSAPrivateKey) -> None:
    with pytest.raises(SinkError, match="No such file"):
        load(tmp_path, 1)
    (tmp_path / "key.pem").write_text("nonsense")
    with pytest.raises(SinkError, match="not an unencrypted private key"):
        load(tmp_path, 1)
    write(tmp_path, ec.generate_private_key(ec.SECP256R1()))
    with pytest.raises(SinkError, match="neither an RSA nor an Ed25519 key"):
        load(tmp_path, 1)
    write(tmp_path, rsa_key)
    with pytest.raises(SinkError, match="not a valid DNS name"):
        load(tmp_path, 1, domain="exa mple")


@pytest.mark.parametrize("domain", ["xn--fa-hia.example", "Faß.example", "xn--fa-hia.example."])
async def test_an_author_whose_domain_is_written_in_unicode_is_signed(tmp_path: Path, domain: str) -> None:
    sink = DKIM(domain, "mesh", str(write(tmp_path, ed25519.Ed25519PrivateKey.generate())))
    assert b"d=xn--fa-hia.example;" in (await ask(sink, "From: sue@faß.example\r\n\r\nx\r\n".encode())).content
    assert b"d=xn--fa-hia.example;" in await originate(sink, MAIL, sender="list@faß.example")


@pytest.mark.parametrize(
    ("author", "tag"),
    [("example.org", b"d=example.org;"), ("a.shop.example.org", b"d=shop.example.org;"), ("b.test", b"d=b.test;")],
)
async def test_one_key_signs_for_the_nearest_of_several_domains(tmp_path: Path, author: str, tag: bytes) -> None:
    key = write(tmp_path, ed25519.Ed25519PrivateKey.generate())
    sink = DKIM(["example.org", "B.test", "shop.example.org"], "mesh", str(key), mail="own")
    assert tag in (await ask(sink, f"From: sue@{author}\r\n\r\n".encode())).content


@pytest.mark.parametrize("mail", ["own", "submitted"])
async def test_a_stranger_gets_no_signature(tmp_path: Path, mail: str) -> None:
    sink = DKIM("example.org", "mesh", str(write(tmp_path, ed25519.Ed25519PrivateKey.generate())), mail=mail)
    assert b"DKIM-Signature" not in (await ask(sink, b"From: sue@example.org\r\n\r\n", stranger=True)).content


@pytest.mark.parametrize(
    ("old", "new", "is_intact"),
    [
        (b"From:", b"Received: by mx2\r\nFrom:", True),
        (b"sue@", b"ann@", False),
        (b"hello", b"pay", False),
        (b"From:", b"From: ann@example.org\r\nFrom:", False),
        (b"From:", b"Content-Type: text/html\r\nFrom:", False),
        (b"v=1;", b"v=\xff;", False),
    ],
)
async def test_the_sink_recognises_only_its_intact_signature(
    tmp_path: Path, old: bytes, new: bytes, is_intact: bool
) -> None:
    sink = DKIM("example.org", "mesh", str(write(tmp_path, ed25519.Ed25519PrivateKey.generate())))
    signed = (await ask(sink, b"From: sue@example.org\r\n\r\nhello\r\n")).content
    assert await sink.has_signed(await make_message(signed.replace(old, new), "", Recipient("a@b.test"))) == is_intact


async def test_two_signers_replace_an_earlier_signature_but_not_each_other(tmp_path: Path) -> None:
    key = str(write(tmp_path, ed25519.Ed25519PrivateKey.generate()))
    chain = SinkChain([ConfiguredSink(name, DKIM("example.org", name, key, mail="own")) for name in ("one", "two")])
    mail = b"DKIM-Signature: s=old;\r\nFrom: sue@example.org\r\n\r\nhello\r\n"
    _, edited = await edit_own(chain, Envelope("", ()), MailData(len(mail), inline=mail))
    assert re.findall(rb" s=(\w+);", edited.inline) == [b"two", b"one"]


NEEDS_CONVERSION = [
    "From: Jürgen <sue@example.org>\r\nSubject: Grüße\r\n\r\nhello\r\n".encode(),
    "From: sue@example.org\r\n\r\n.Grüße\r\n".encode(),
    b"From: sue@example.org\r\n\r\n" + b"long " * 30_000 + b"\r\n",
]


@pytest.mark.parametrize("mail", NEEDS_CONVERSION, ids=["header", "8-bit", "long line"])
@pytest.mark.parametrize("event", ["submitted", "originated"])
async def test_the_signature_survives_a_host_that_needs_conversion(tmp_path: Path, mail: bytes, event: str) -> None:
    key = ed25519.Ed25519PrivateKey.generate()
    sink = DKIM("example.org", "mesh", str(write(tmp_path, key)), mail=event)  # type: ignore[arg-type]
    if event == "submitted":
        signed = (await ask(sink, mail)).content
    else:
        data = MailData(len(DotStuffing().feed(mail)), inline=DotStuffing().feed(mail))
        _, edited = await edit_own(SinkChain([ConfiguredSink("dkim", sink)]), Envelope("", ()), data)
        signed = unstuff(edited.inline or b"")
    arrived = convert_message(signed, SEVEN_BIT).content
    assert verifies(arrived, key)
    assert email.message_from_bytes(arrived).get_payload(decode=True) == mail.partition(b"\r\n\r\n")[2]


@pytest.mark.parametrize(
    ("header", "convert"),
    [("DKIM-Signature: v=1; h=from; b=x\r\n", True), ("To: jürgen@example.net\r\n", True), ("", False)],
    ids=["signed before", "no ASCII form", "turned off"],
)
async def test_some_mail_is_signed_without_conversion(tmp_path: Path, header: str, convert: bool) -> None:
    sink = DKIM("example.org", "mesh", str(write(tmp_path, ed25519.Ed25519PrivateKey.generate())), convert=convert)
    mail = f"{header}From: sue@example.org\r\n\r\nGrüße\r\n".encode()
    signed = (await ask(sink, mail)).content
    assert signed.startswith(b"DKIM-Signature: v=1; a=ed25519")
    assert signed.endswith(mail)


@pytest.mark.parametrize("in_file", [False, True])
async def test_other_tasks_run_while_a_large_body_is_hashed(tmp_path: Path, in_file: bool) -> None:
    mail = b"From: sue@example.org\r\n\r\n" + b"line\r\n" * 200_000
    (tmp_path / "mail").write_bytes(mail)
    data = MailData(len(mail), path=tmp_path / "mail") if in_file else MailData(len(mail), inline=mail)
    hashing, turns = asyncio.create_task(hash_body(read_stuffed(data))), 0
    while not hashing.done():
        await asyncio.sleep(0)
        turns += 1
    assert turns >= len(mail) // CHUNK_BYTES


async def test_unsigned_fields_may_be_replaced_and_no_others(tmp_path: Path) -> None:
    key = ed25519.Ed25519PrivateKey.generate()
    path = write(tmp_path, key)
    sink = DKIM("example.org", "mesh", str(path), unsigned=["Date", "message-id"])
    signed = (await ask(sink, b"Message-ID: <1@a.test>\r\n" + MAIL)).content
    replaced = signed.replace(b"<1@a.test>", b"<2@b.test>").replace(b"Date: x", b"Date: y")
    assert await sink.has_signed(await read_message(replaced))
    assert await sink.has_signed(await read_message(await sign(path, MAIL))), "a signature with all fields"
    assert not await sink.has_signed(await read_message(b"Content-Type: text/html\r\n" + signed))


async def test_the_signature_verifies_after_an_unsigned_field_was_replaced(
    tmp_path: Path, rsa_key: rsa.RSAPrivateKey
) -> None:
    sink = DKIM("example.org", "mesh", str(write(tmp_path, rsa_key)), unsigned=["Date"])
    assert verifies((await ask(sink, MAIL)).content.replace(b"Date: x", b"Date: y"), rsa_key)


@pytest.mark.parametrize("name", ["From", "MessageID"])
def test_from_and_mistyped_fields_cannot_be_unsigned(name: str) -> None:
    with pytest.raises(ValueError, match=f"unsigned has '{name}'"):
        DKIM("example.org", "mesh", "key.pem", unsigned=[name])


async def test_signing_again_replaces_only_the_signature_with_the_same_domain_and_selector(signer: DKIM) -> None:
    others = b"DKIM-Signature: d=example.org; s=mesh2\r\nDKIM-Signature: d=a.example.org; s=mesh\r\n"
    once = (await ask(signer, others + MAIL)).content
    assert once.endswith(others + MAIL)
    assert (await ask(signer, b"dkim-signature: s = Mesh;\r\n d=Example.org\r\n" + once)).content == once


async def read_message(content: bytes) -> Message:
    return await make_message(content, "", Recipient("a@b.test"))


async def test_a_verifier_that_cannot_read_the_key_gives_no_verdict(signer: DKIM) -> None:
    signed = (await ask(signer, MAIL)).content
    with pytest.raises(RuntimeError, match="cannot read the key"):
        is_signed(signed, "v=DKIM1; k=rsa; p=AAAA")
