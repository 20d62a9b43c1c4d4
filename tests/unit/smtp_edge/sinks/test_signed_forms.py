"""A new body for signed mail is readable or refused, whether it was made from `entity` or from `body`.

Python's parser reads the result, and openssl judges the signatures.
"""

import email
import email.policy
from pathlib import Path

import pytest

from smtp_edge.sinks.api import Message, ProtectedError, Signed, Sink, SmimeIdentity
from smtp_edge.sinks.testing import ask
from tests.unit.smtp_edge.sinks.example_sinks import bound
from tests.unit.smtp_edge.sinks.signatures import Authority, authority, dkim_key, signer, verifies

__all__ = ["authority", "dkim_key"]

PLAIN = b"From: sue@example.org\r\nSubject: hi\r\nContent-Type: text/plain\r\n\r\nold text\r\n.dot\r\n"
PGP = (
    b'Content-Type: multipart/signed; protocol="application/pgp-signature"; boundary=b\r\n\r\n'
    b"--b\r\nContent-Type: text/plain\r\n\r\nold text\r\n.dot\r\n\r\n"
    b"--b\r\nContent-Type: application/pgp-signature\r\n\r\n-----BEGIN PGP SIGNATURE-----\r\n--b--\r\n"
)


class Editor(Sink):
    """Replaces a word, or appends the new text, in what it reads from `entity` or `body`."""

    def __init__(self, source: str, edit: str, signed: Signed | None, key: SmimeIdentity | None = None) -> None:
        self.source = source
        self.edit = edit
        self.signed = signed
        self.key = key
        self.refusal = ""

    async def data(self, message: Message) -> None:
        reader = await message.entity() if self.source == "entity" else message
        old = b"".join([chunk async for chunk in reader.body()])
        new = old.replace(b"old text", b"new text") if self.edit == "replace" else old + b"new text\r\n"
        try:
            await message.replace_body(new, signed=self.signed, key=self.key)
        except ProtectedError as error:
            self.refusal = str(error)


def read_text(mail: bytes) -> str:
    part = email.message_from_bytes(mail, policy=email.policy.default).get_body(("plain",))
    return "" if part is None else part.get_content()


@pytest.mark.peer("openssl")
@pytest.mark.parametrize("signed", Signed)
@pytest.mark.parametrize("edit", ["replace", "append"])
@pytest.mark.parametrize("source", ["entity", "body"])
@pytest.mark.parametrize("form", ["clear", "opaque", "pgp"])
async def test_the_new_text_is_readable_or_the_edit_is_refused(
    authority: Authority, form: str, source: str, edit: str, signed: Signed
) -> None:
    mail = PGP if form == "pgp" else authority.sign(PLAIN, *(["-nodetach"] if form == "opaque" else []))
    sink = Editor(source, edit, signed, authority.identity("relay"))
    result = (await ask(sink, mail)).content
    misses_text = source == "body" and (form == "opaque" or edit == "append")
    harms_nothing = signed is Signed.ANNOTATE and (form, edit) != ("opaque", "append")
    if form == "pgp" and signed is Signed.RESIGN:
        assert "cannot sign again" in sink.refusal
    elif misses_text and harms_nothing:
        assert result.partition(b"\r\n")[2].startswith(mail)
    elif misses_text:
        assert "from `await message.entity()`" in sink.refusal
        assert result == mail
    else:
        wanted = ["new text", ".dot"] if edit == "replace" else ["old text", ".dot", "new text"]
        assert read_text(result).splitlines() == wanted
        assert result.startswith(b"X-smtpmesh-Modified:") is (signed is Signed.ANNOTATE)
        has_signature = signed is Signed.RESIGN or (signed is Signed.ANNOTATE and form != "opaque")
        assert (b"-signature" in result) is has_signature
        assert (authority.verify(result) is not None) is (signed is Signed.RESIGN)


async def test_annotate_keeps_the_signature_beside_content_of_a_new_type() -> None:
    class Retyping(Sink):
        async def data(self, message: Message) -> None:
            await message.replace_body(b"<p>new</p>", content={"Content-Type": "text/html"}, signed=Signed.ANNOTATE)

    text, signature = email.message_from_bytes((await ask(Retyping(), PGP)).content).get_payload()
    assert (text.get_content_type(), text.get_payload().strip()) == ("text/html", "<p>new</p>")
    assert signature.get_content_type() == "application/pgp-signature"


@pytest.mark.peer("openssl")
async def test_a_body_that_was_made_from_encrypted_text_is_refused(authority: Authority) -> None:
    mail = authority.encrypt(b"Content-Type: text/plain\r\n\r\nold text\r\n", "relay")
    sink = Editor("body", "append", None, authority.identity("relay"))
    assert (await ask(sink, mail)).content == mail
    assert "S/MIME object" in sink.refusal


async def test_resign_leaves_no_broken_signature_of_another_domain(dkim_key: tuple[Path, str]) -> None:
    mail = b"DKIM-Signature: v=1; d=other.example; s=x; h=from; b=x\r\n" + PLAIN
    result = (await ask(bound(Editor("body", "replace", Signed.RESIGN), signer(dkim_key)), mail)).content
    assert result.count(b"DKIM-Signature:") == 1
    assert verifies(result, dkim_key)
