"""What each built-in sink does with a stranger's mail, and that such mail stays a stranger's when it returns."""

import re
from pathlib import Path
from unittest.mock import AsyncMock

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from hypothesis import given
from hypothesis import strategies as st

from smtp_edge.base.smtp.headers.stranger_mark import MARK, is_marked, mark_authors
from smtp_edge.envelope import HEADER_KEPT_MAX
from smtp_edge.features.builtin_sinks.authres.results import MethodResult
from smtp_edge.features.builtin_sinks.authres.sink import AuthRes
from smtp_edge.features.builtin_sinks.dkim.sink import DKIM
from smtp_edge.features.builtin_sinks.header_checks import HeaderChecks
from smtp_edge.features.builtin_sinks.lists.sink import Lists
from smtp_edge.features.builtin_sinks.maildir.sink import Maildir
from smtp_edge.features.builtin_sinks.rewrite import Rewrite
from smtp_edge.sinks.api import Accept, Message, Sink
from smtp_edge.sinks.engine.chain import ConfiguredSink
from smtp_edge.sinks.engine.loading import BUILT_IN, find_class
from smtp_edge.sinks.engine.rules import parse_rule
from smtp_edge.sinks.testing import FakeNode, ask, deliver, expand, running
from tests.unit.smtp_edge.features.builtin_sinks.dkim_keys import write


def mail_from(author: str) -> bytes:
    return f"From: The CEO <{author}>\r\nTo: ann@web1.internal\r\nSubject: Pay\r\n\r\nhello\r\n".encode()


def build_signer(folder: Path, mail: str = "own") -> DKIM:
    return DKIM("example.org", "mesh", str(write(folder, Ed25519PrivateKey.generate())), mail=mail)


@pytest.mark.parametrize("name", BUILT_IN)
def test_a_built_in_sink_that_signs_skips_strangers(name: str) -> None:
    kind = find_class(name)
    assert kind.strangers == "skipped" or not kind.signs


async def test_the_node_does_not_show_a_strangers_message_to_a_sink_that_skips_them() -> None:
    class Stamp(Sink):
        strangers = "skipped"

        async def data(self, message: Message) -> None:
            message.add_header("X-Ours", "yes")

    stamped = [
        b"X-Ours" in (await ask(Stamp(), mail_from("a@b.test"), stranger=is_so)).content for is_so in (False, True)
    ]
    assert stamped == [True, False]


# -- mail that returns -------------------------------------------------------------------------------------------------


class Accepting(Sink):
    async def data(self, message: Message) -> Accept:
        return Accept()


@pytest.mark.parametrize("case", ["plain", "other listener", "only originated", "accepted earlier"])
async def test_a_forged_author_is_marked_even_if_the_signer_is_not_asked(tmp_path: Path, case: str) -> None:
    signer = build_signer(tmp_path, "originated" if case == "only originated" else "submitted")
    rule = parse_rule("listener=submission" if case == "other listener" else "", events=["data"])
    earlier = [ConfiguredSink("first", Accepting(), priority=1)] if case == "accepted earlier" else []
    decoy = b"X-smtpmesh-Stranger: from=other@example.org\r\n"
    outcome = await ask(
        [*earlier, ConfiguredSink("dkim", signer, rule)], decoy + mail_from("CEO@example.org"), stranger=True
    )
    assert outcome.content == b"X-smtpmesh-Stranger: from=ceo@example.org\r\n" + decoy + mail_from("CEO@example.org")


@pytest.mark.parametrize(
    ("header", "mark"),
    [
        (b"From: cy@example.net\r\n", b""),
        (b"From: cy@example.net, ceo@mail.example.org\r\n", b"X-smtpmesh-Stranger: from=ceo@mail.example.org\r\n"),
        (b"From: ceo\r\n", MARK),
        (b"From: ceo@web1\r\n", MARK),
        (b"Subject: no author\r\n", MARK),
    ],
)
async def test_only_an_author_that_could_be_signed_is_marked(tmp_path: Path, header: bytes, mark: bytes) -> None:
    content = header + b"\r\nhello\r\n"
    assert (await ask(build_signer(tmp_path), content, stranger=True)).content == mark + content


@pytest.mark.parametrize(
    ("rest", "is_strangers"),
    [
        (b"From: ceo@example.org\r\n", True),
        (b'FROM : "The CEO"\r\n <"CEO"@Example.Org>\r\n', True),
        (b"From: cy@example.net\r\nFrom: ceo@example.org\r\n", True),
        (b"X-Padding: " + b"x" * HEADER_KEPT_MAX, True),
        (b"From: CEO via Talk <talk@example.org>\r\nReply-To: ceo@example.org\r\n", False),
    ],
    ids=["same", "respelled", "second", "hidden", "replaced"],
)
def test_a_returning_message_is_a_strangers_while_it_has_the_marked_author(rest: bytes, is_strangers: bool) -> None:
    assert is_marked(b"Received: by store\r\nX-Smtpmesh-Stranger:\r\n from=ceo@example.org\r\n" + rest) is is_strangers


@given(st.lists(st.sampled_from([*(bytes([sign]) for sign in b'a.@<>,"() \xfc'), b"\r\n ", b"a@b.c", b"x" * 999])))
def test_any_author_is_recognised_by_its_marks(pieces: list[bytes]) -> None:
    header = b"From:" + b"".join(pieces) + b"\r\n"
    marks = mark_authors(header)
    assert is_marked(b"".join(marks) + header)
    assert all(re.fullmatch(rb"[ -~]{,998}\r\n", mark) for mark in marks)


# -- sinks that change addresses ---------------------------------------------------------------------------------------


def build_rewriter(name: str, **settings: bool) -> Sink:
    if name == "rewrite":
        return Rewrite(tables=["inline:{ceo@web1.internal=ceo@example.org}"], **settings)
    return HeaderChecks(
        ["regexp:{{/^From:.*<(.*)@web1.internal>/ REPLACE From: The CEO <$1@example.org>}}"], **settings
    )


@pytest.mark.parametrize("name", ["rewrite", "header_checks"])
@pytest.mark.parametrize("rule", ["", "client!=10.0.0.0/8"])
async def test_a_strangers_author_is_marked_instead_of_becoming_ours(name: str, rule: str) -> None:
    content = mail_from("ceo@web1.internal")
    outcome = await ask(build_rewriter(name), content, rule=rule, stranger=True)
    assert outcome.content == b"X-smtpmesh-Stranger: from=ceo@web1.internal\r\n" + content


@pytest.mark.parametrize(
    ("name", "settings", "rule"),
    [
        ("rewrite", {"strangers": True}, ""),
        ("rewrite", {}, "client=192.0.2.0/24"),
        ("header_checks", {"strangers": True}, ""),
        ("header_checks", {}, "client=192.0.2.0/24"),
    ],
)
async def test_the_operator_can_have_a_strangers_author_rewritten(name: str, settings: dict, rule: str) -> None:
    outcome = await ask(build_rewriter(name, **settings), mail_from("ceo@web1.internal"), rule=rule, stranger=True)
    assert outcome.content == mail_from("ceo@example.org")


# -- sinks that believe a message --------------------------------------------------------------------------------------


@pytest.mark.parametrize(("stranger", "kept"), [(True, [b"other.test"]), (False, [b"mx2.example.org", b"other.test"])])
async def test_only_an_own_server_can_pass_on_the_result_of_another_node(
    tmp_path: Path, stranger: bool, kept: list[bytes]
) -> None:
    sink = AuthRes()
    sink.node = FakeNode(tmp_path, hostname="mx1.example.org", member_names=["mx1.example.org", "mx2.example.org"])
    sink._check = AsyncMock(return_value=(None, None, [MethodResult("spf", "none")]))
    names = (b"mx1.example.org", b"mx2.example.org", b"other.test")
    forged = b"".join(b"Authentication-Results: %b; dmarc=pass\r\n" % name for name in names)
    outcome = await ask(sink, forged + mail_from("a@b.test"), stranger=stranger)
    assert re.findall(rb"Results: (\S+); dmarc=pass", outcome.content) == kept


@pytest.mark.parametrize(
    ("author", "is_posted"),
    [(b"From: ann@example.org\r\n", True), (b"From: eve@example.com\r\n", False), (b"", False)],
)
async def test_from_alone_decides_who_may_post(tmp_path: Path, author: bytes, is_posted: bool) -> None:
    sink = Lists({"news@example.org": {"owners": ["ann@example.org"], "posts": "owners"}})
    async with running(sink, tmp_path):
        post = author + b"Subject: x\r\n\r\nhello\r\n"
        answer = await expand(sink, post, "news@example.org", sender="ann@example.org", stranger=True)
    assert bool(answer.also) is not is_posted  # the owners hear of a held post


@pytest.mark.parametrize(
    ("settings", "extension", "stranger", "folder"),
    [
        ({}, "shop", False, ""),
        ({"delimiter": "+"}, "shop", True, ".shop"),
        ({"delimiter": "+"}, "sent", False, ".Sent"),
        ({"delimiter": "+"}, "sent", True, ""),
        ({"create_folders": True}, "sentinel", True, ".sentinel"),
        *[({"create_folders": True}, name, True, "") for name in ("DRAFTS", "trash.old", "INBOX.Sent", "outbox")],
        ({"create_folders": True, "protected_folders": ["Entwürfe"]}, "ENTWÜRFE", True, ""),
        ({"create_folders": True, "protected_folders": ["Entwürfe"]}, "templates", True, ""),
    ],
)
async def test_a_stranger_cannot_file_mail_among_the_users_own(
    tmp_path: Path, settings: dict, extension: str, stranger: bool, folder: str
) -> None:
    mailbox = tmp_path / "example.org/ann"
    for name in (".shop", ".Sent"):
        (mailbox / name).mkdir(parents=True)
    async with running(sink := Maildir(str(tmp_path), **settings), tmp_path):
        await deliver(
            sink, mail_from("ann@example.org"), recipients=[f"ann+{extension}@example.org"], stranger=stranger
        )
    assert [file.parents[1] for file in mailbox.rglob("new/*")] == [mailbox / folder]
