"""Mailing lists without a node: who may do what, what waits, what comes back, and that nothing happens twice."""

import email
import email.policy
import os
import re
from collections.abc import AsyncIterator, Callable
from contextlib import closing
from email.header import decode_header, make_header
from email.message import EmailMessage
from pathlib import Path
from typing import cast

import pytest

from smtp_edge.envelope import own_sender
from smtp_edge.features.builtin_sinks.lists import held_copy
from smtp_edge.features.builtin_sinks.lists import sink as sink_module
from smtp_edge.features.builtin_sinks.lists.addresses import NAME_MAX, ListDirectory, MailingList, Role
from smtp_edge.features.builtin_sinks.lists.bounces import read_bounce
from smtp_edge.features.builtin_sinks.lists.commands import ANSWERS_MAX
from smtp_edge.features.builtin_sinks.lists.posts import build_mailto
from smtp_edge.features.builtin_sinks.lists.sink import Lists
from smtp_edge.features.builtin_sinks.lists.store import DAY_S, HELD_LIFE_S, SCHEMA, TOKEN_LIFE_S, Store
from smtp_edge.sinks.api import NodeServices, Recipient, verp_tag
from tests.sqlite_files import connect_sqlite
from tests.unit.smtp_edge.features.builtin_sinks.lists.expanding import Arrival, Services, World
from tests.unit.smtp_edge.features.builtin_sinks.lists.members import add_members

TALK, OWNER, ANN, BOB, EVE = "talk@l.test", "owner@x.test", "ann@x.test", "bob@x.test", "eve@x.test"
CONFIRM = r"talk-confirm\+[a-z0-9]+@l\.test"


class Village:
    """A list, its people, and a clock."""

    def __init__(self, folder: Path, **settings: object) -> None:
        settings.setdefault("joins", "open")
        self.lists = Lists({TALK: {"owners": [OWNER], **settings}})
        self.lists.node = cast("NodeServices", Services(folder))
        self.now = 1_800_000_000.0
        self.lists.clock = lambda: self.now
        self.world = World([self.lists])

    async def write(self, who: str, to: str, subject: str = "", text: str = "hello", **fields: str) -> str:
        """The refusal at RCPT, or nothing."""
        names = {"From": who, "To": to, "Subject": subject, "Message-ID": f"<{len(subject)}.{self.now}@x.test>"}
        header = names | {name.replace("_", "-"): value for name, value in fields.items()}
        mail = "".join(f"{name}: {value}\r\n" for name, value in header.items()) + f"\r\n{text}\r\n"
        self.now += 1
        return await self.world.send(mail.encode(), who, to)

    def take(self, who: str) -> list[Arrival]:
        found = self.world.arrived(who)
        self.world.arrivals = [one for one in self.world.arrivals if one.recipient.address != who]
        return found

    async def confirm(self, who: str) -> None:
        """As people do: they answer the mail that asks."""
        (asked,) = self.take(who)
        address = email.utils.parseaddr(asked.headers.get("from"))[1]
        await self.write(who, address, f"Re: {asked.headers.get('subject')}")

    async def join(self, *people: str) -> None:
        for who in people:
            await self.write(who, "talk-join@l.test")
            await self.confirm(who)
            self.take(who)

    def members(self) -> list[str]:
        return self.lists.store.recipients(TALK)

    async def bounce(self, member: str, *, status: str = "5.1.1", sender: str = "", to: str = "") -> None:
        report = (
            "Content-Type: multipart/report; report-type=delivery-status; boundary=b\r\n\r\n"
            "--b\r\nContent-Type: text/plain\r\n\r\nsorry\r\n"
            "--b\r\nContent-Type: message/delivery-status\r\n\r\nReporting-MTA: dns; x.test\r\n\r\n"
            f"Final-Recipient: rfc822; {member}\r\nAction: failed\r\nStatus: {status}\r\n\r\n--b--\r\n{self.now}\r\n"
        )
        self.now += 1
        await self.world.send(report.encode(), sender, to or self.reverse_path(member))

    def reverse_path(self, member: str) -> str:
        return own_sender("talk-bounces@l.test", member, self.lists.store.verp_key(TALK))


@pytest.fixture
async def open_village(tmp_path: Path) -> AsyncIterator[Callable[..., object]]:
    opened: list[Village] = []

    async def make(**settings: object) -> Village:
        village = Village(tmp_path, **settings)
        await village.lists.start()
        opened.append(village)
        return village

    yield make
    for village in opened:
        await village.lists.stop()


Make = Callable[..., object]


async def make_of(make: Make, **settings: object) -> Village:
    return await make(**settings)  # type: ignore[no-any-return, misc]


async def test_joining_needs_a_confirmation_from_the_address(open_village: Make) -> None:
    village = await make_of(open_village)
    await village.write(ANN, "talk-join@l.test")
    assert village.members() == []
    await village.write(EVE, "talk-confirm+guess@l.test")
    assert village.members() == []
    await village.confirm(ANN)
    assert village.members() == [ANN]
    (welcome,) = village.take(ANN)
    assert (welcome.sender, welcome.headers.get("auto-submitted")) == ("talk-bounces@l.test", "auto-replied")


async def test_a_token_counts_once_and_not_for_ever(open_village: Make) -> None:
    village = await make_of(open_village)
    await village.write(ANN, "talk-join@l.test")
    (asked,) = village.take(ANN)
    address = email.utils.parseaddr(asked.headers.get("from"))[1]
    village.now += TOKEN_LIFE_S + DAY_S
    await village.write(ANN, address)
    assert village.members() == []
    assert "or has expired" in village.take(ANN)[0].body.decode()
    await village.join(ANN)
    await village.write(ANN, address, "again")
    assert village.members() == [ANN]


async def test_a_closed_list_asks_its_owners_once_the_address_is_confirmed(open_village: Make) -> None:
    village = await make_of(open_village, joins="closed")
    await village.write(ANN, "talk-join@l.test")
    assert village.take(OWNER) == []
    await village.confirm(ANN)
    (note,) = village.take(ANN)
    assert "owners of the list have been asked" in note.body.decode()
    assert village.members() == []
    await village.confirm(OWNER)
    assert village.members() == [ANN]


def test_a_list_is_closed_by_default() -> None:
    assert MailingList(TALK, (OWNER,)).joins == "closed"


async def test_owners_add_and_remove_and_others_may_not(open_village: Make) -> None:
    village = await make_of(open_village)
    await village.write(EVE, "talk-request@l.test", text=f"add {EVE}")
    assert "Only owners" in village.take(EVE)[0].body.decode()
    await village.write(OWNER, "talk-request@l.test", text=f"add {ANN}\r\nadd {BOB}\r\nadd nonsense")
    mails = village.take(OWNER)
    (asked,) = [mail for mail in mails if "confirm" in mail.headers.get("from")]
    assert any("not an address" in mail.body.decode() for mail in mails)
    village.world.arrivals = [asked]
    await village.confirm(OWNER)
    assert village.members() == [ANN, BOB]
    village.world.take()
    await village.write(OWNER, "talk-request@l.test", "members")
    assert [line for line in village.take(OWNER)[0].body.decode().splitlines() if "@x.test" in line] == [ANN, BOB]


@pytest.mark.parametrize(("others", "refusal"), [("refuse", "550 5.7.1"), ("hold", "")])
async def test_strangers_are_refused_at_once_or_held(open_village: Make, others: str, refusal: str) -> None:
    village = await make_of(open_village, others=others)
    await village.join(ANN)
    assert (await village.write(EVE, TALK, "buy")).startswith(refusal)
    assert not village.take(ANN)
    assert bool(village.take(OWNER)) is (others == "hold")


async def test_held_posts_have_a_bound(open_village: Make, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sink_module, "HELD_MAX", 2)
    village = await make_of(open_village)
    said = [await village.write(EVE, TALK, f"{number}") for number in range(3)]
    assert [words[:3] for words in said] == ["", "", "452"]


@pytest.mark.parametrize("others", ["refuse", "hold"])
@pytest.mark.parametrize("automatic", ["no", "auto-replied"])
async def test_the_bound_on_held_posts_holds_with_a_members_envelope_sender(
    open_village: Make, monkeypatch: pytest.MonkeyPatch, others: str, automatic: str
) -> None:
    monkeypatch.setattr(sink_module, "HELD_MAX", 2)
    village = await make_of(open_village, others=others)
    await village.join(ANN)
    for number in range(2 + ANSWERS_MAX + 1):
        assert not await village.write(ANN, TALK, f"{number}", From=EVE, Auto_Submitted=automatic)
    assert village.lists.store.held_count(TALK) == len(village.take(OWNER)) == 2
    assert len(os.listdir(village.lists.store.held_path("any").parent)) == 2
    refusals = [one for one in village.take(EVE) if b"too many posts" in one.body]
    assert len(refusals) == (ANSWERS_MAX if automatic == "no" else 0)

    await village.write(ANN, TALK, "hello")
    await village.write(ANN, TALK, "away", Auto_Submitted="auto-replied")
    assert (len(village.take(ANN)), len(village.take(OWNER))) == (1, 1), "a member's own mail is not refused"


async def test_a_held_post_is_sent_as_it_came_in_whatever_octets(open_village: Make) -> None:
    village = await make_of(open_village)
    await village.join(ANN)
    mail = b"From: eve@x.test\r\nSubject: octets\r\n\r\n\xff\xfe.dot\r\n.\r\nlast\r\n"
    await village.world.send(mail, EVE, TALK)
    (notice,) = village.take(OWNER)
    approve, refuse = re.findall(r"talk-confirm\+[a-z0-9]+@l\.test", notice.body.decode())
    await village.write(OWNER, approve)
    (copy,) = village.take(ANN)
    assert copy.body == b"\xff\xfe.dot\r\n.\r\nlast\r\n"
    assert copy.sender == village.reverse_path(ANN)
    village.world.take()
    await village.write(OWNER, refuse, "too late")
    assert not [one for one in village.world.take() if one.recipient.address in (ANN, EVE)]


async def test_asked_again_after_a_crash_the_answer_is_the_same_and_nothing_happens_twice(open_village: Make) -> None:
    village = await make_of(open_village)
    await village.write(ANN, "talk-join@l.test")
    (asked,) = village.take(ANN)
    address = email.utils.parseaddr(asked.headers.get("from"))[1]
    mail = f"From: {ANN}\r\nSubject: Re: {asked.headers.get('subject')}\r\n\r\nyes\r\n".encode()
    answers = []
    for _ in range(2):
        await village.world.send(mail, ANN, address)
        answers.append([(one.recipient.address, one.headers.get("subject")) for one in village.world.take()])
    assert answers[0] == answers[1] != []
    assert village.members() == [ANN]


async def test_a_post_that_comes_again_is_posted_once(open_village: Make) -> None:
    village = await make_of(open_village)
    await village.join(ANN, BOB)
    post = b"From: ann@x.test\r\nMessage-ID: <1@x.test>\r\n\r\nhello\r\n"
    again = {
        "byte for byte": (post, 0),
        "by another way": (b"Received: from a by b; Thu, 1 Jan 1970 00:00:00 +0000\r\n" + post, 0),
        "another text": (post.replace(b"hello", b"hello again"), 1),
        "another name": (post.replace(b"<1@", b"<2@"), 1),
        "without a name": (post.replace(b"Message-ID: <1@x.test>\r\n", b""), 1),
    }
    await village.world.send(post, ANN, TALK)
    assert [one.body for one in village.take(BOB)] == [b"hello\r\n"]
    for how, (mail, copies) in again.items():
        village.now += DAY_S
        await village.world.send(mail, ANN, TALK)
        assert len(village.take(BOB)) == copies, how


async def test_a_post_that_is_asked_about_again_is_not_one_that_comes_again(open_village: Make) -> None:
    village = await make_of(open_village)
    await village.join(ANN, BOB)
    post = b"From: ann@x.test\r\nMessage-ID: <1@x.test>\r\n\r\nhello\r\n"
    for _ in range(2):  # the node has died before it took the first answer down
        village.world.sent = 0
        await village.world.send(post, ANN, TALK)
        assert len(village.take(BOB)) == 1


async def test_owners_are_notified_once_of_a_repeated_held_post(open_village: Make) -> None:
    village = await make_of(open_village)
    for _ in range(3):
        await village.world.send(b"From: eve@x.test\r\nMessage-ID: <1@x.test>\r\n\r\nbuy\r\n", EVE, TALK)
    assert len(village.take(OWNER)) == 1


async def test_a_refused_post_counts_as_new_when_it_comes_again(open_village: Make) -> None:
    village = await make_of(open_village)
    post = b"From: eve@x.test\r\nMessage-ID: <1@x.test>\r\n\r\nhello\r\n"
    await village.world.send(post, EVE, TALK)
    (notice,) = village.take(OWNER)
    _, refuse = re.findall(CONFIRM, notice.body.decode())
    await village.write(OWNER, refuse)
    village.world.take()
    await village.join(ANN, EVE)
    await village.world.send(post, EVE, TALK)
    assert [one.body for one in village.take(ANN)] == [b"hello\r\n"]


@pytest.mark.parametrize("fate", ["refused", "expired", "too many wait"])
async def test_a_post_that_comes_again_can_be_approved(open_village: Make, monkeypatch, fate: str) -> None:
    village = await make_of(open_village)
    await village.join(ANN)
    post = b"From: eve@x.test\r\nMessage-ID: <1@x.test>\r\n\r\nhello\r\n"

    async def send() -> list[str]:
        await village.world.send(post, EVE, TALK)
        return [one for notice in village.take(OWNER) for one in re.findall(CONFIRM, notice.body.decode())]

    with monkeypatch.context() as patch:
        if fate == "too many wait":
            patch.setattr(sink_module, "HELD_MAX", 0)
        addresses = await send()
    if fate == "refused":
        await village.write(OWNER, addresses[1])
    if fate == "expired":
        village.now += HELD_LIFE_S + DAY_S
    approve, _ = await send()
    await village.write(OWNER, approve)
    assert [one.body for one in village.take(ANN)] == [b"hello\r\n"]


async def test_nobody_makes_up_a_bounce_for_another_member(open_village: Make) -> None:
    village = await make_of(open_village, bounces_max=1)
    await village.join(ANN, BOB)
    others = Lists({"walk@l.test": {"owners": [OWNER]}})
    others.node = village.lists.node
    await others.start()
    key = others.store.verp_key("walk@l.test")
    await others.stop()
    made_up = [
        "talk-bounces+ann=x.test@l.test",
        "talk-bounces+ann=x.test=aaaaaaaaaaaaaaaa@l.test",
        "talk-bounces+aaaaaaaaaaaaaaaa@l.test",
        "talk-bounces@l.test",
        own_sender("talk-bounces@l.test", ANN, key),  # from a copy of another list
    ]
    for address in made_up:
        await village.bounce(ANN, to=address)
    assert village.members() == [ANN, BOB]
    await village.bounce(ANN, to=village.reverse_path(BOB))  # whichever recipient the report names
    assert village.members() == [ANN]


@pytest.mark.parametrize(
    "member",
    [
        f"{'a' * 64}@{'b' * 60}.{'c' * 60}.{'d' * 60}.test",
        '"ann bob"@x.test',
        "j\xf6rg@b\xfccher.test",
        "user+detail=more@x.test",
    ],
)
async def test_a_bounce_finds_its_member_whatever_the_address(open_village: Make, member: str) -> None:
    village = await make_of(open_village, bounces_max=1, posts="anyone")
    add_members(village.lists.store, TALK, [ANN, member], village.now)
    await village.write(EVE, TALK, "hello")
    (copy,) = village.take(member)
    assert re.fullmatch(r"talk-bounces\+[a-z2-7]{16}@l\.test", copy.sender)
    await village.bounce(ANN, to=copy.sender)
    assert village.members() == [ANN]


def test_list_data_of_an_earlier_release_is_kept(tmp_path: Path) -> None:
    with connect_sqlite(tmp_path / "lists.sqlite") as old:
        old.executescript(SCHEMA + f"INSERT INTO members VALUES ('{TALK}', '{ANN}', '{ANN}', 0, NULL);")
        old.execute("PRAGMA user_version = 1")
    for _ in range(2):
        store = Store(tmp_path)
        assert store.recipients(TALK) == [ANN]
        assert store.verp_key(TALK) == store.verp_key(TALK) != store.verp_key("walk@l.test")
        store.close()


def test_the_longest_name_of_a_list_leaves_room_for_a_tag() -> None:
    assert own_sender(f"{'l' * NAME_MAX}-bounces@l.test", f"{'a' * 64}@x.test", "key").count("+") == 1


async def test_a_member_whose_mail_comes_back_on_many_days_gets_none(open_village: Make) -> None:
    village = await make_of(open_village, bounces_max=3)
    await village.join(ANN, BOB)
    for _ in range(5):
        await village.bounce(ANN)  # all of one day
    for number in range(8):
        village.now += DAY_S
        await village.bounce(BOB, status="4.2.2" if number % 2 else "5.7.1")
    assert village.members() == [ANN, BOB]
    for _ in range(2):
        village.now += DAY_S
        await village.bounce(ANN, sender=EVE)  # a report has no sender
    assert village.members() == [ANN, BOB]
    village.now -= 10 * DAY_S
    for _ in range(2):
        village.now += DAY_S
        await village.bounce(ANN)
    assert village.members() == [BOB]
    assert "cannot be reached" in village.take(OWNER)[-1].headers.get("subject")
    await village.join(ANN)
    assert village.members() == [ANN, BOB]


async def test_robots_are_not_answered_and_people_only_so_often(open_village: Make) -> None:
    village = await make_of(open_village)
    for fields in ({"Auto_Submitted": "auto-replied"}, {"Precedence": "bulk"}, {"List_Id": "<other.test>"}):
        await village.write(EVE, "talk-request@l.test", "help", **fields)
    await village.world.send(b"Subject: help\r\n\r\n", "", "talk-request@l.test")
    assert village.world.take() == []
    for number in range(ANSWERS_MAX + 3):
        await village.write(EVE, "talk-request@l.test", "help", text=str(number))
    assert len(village.take(EVE)) == ANSWERS_MAX


@pytest.mark.parametrize(
    ("fields", "is_posted"),
    [
        ({"Auto_Submitted": "auto-replied (vacation)"}, False),
        ({"Auto_Submitted": "auto-generated", "In_Reply_To": "<1@l.test>"}, False),
        ({"Precedence": "bulk", "References": "<1@l.test>"}, False),
        ({"X_Autoreply": "yes"}, False),
        ({"Auto_Submitted": "auto-generated"}, True),
        ({"Auto_Submitted": "auto-generated", "References": "<1@git.test>", "List_Id": "<git.test>"}, True),
        ({"Auto_Submitted": "auto-replied", "References": "<1@git.test>", "List_Id": "<git.test>"}, False),
        ({"Auto_Submitted": "auto-generated", "References": "<1@l.test>", "List_Id": "<talk.l.test>"}, False),
        ({"Auto_Submitted": "auto-generated", "X_List_Administrivia": "yes", "List_Id": "<walk.l.test>"}, False),
        ({"In_Reply_To": "<1@l.test>", "X_Auto_Response_Suppress": "DR, OOF, AutoReply"}, True),
    ],
)
async def test_an_absence_notice_reaches_no_member(open_village: Make, fields: dict, is_posted: bool) -> None:
    village = await open_village(posts="anyone")
    await village.join(ANN)
    await village.write(BOB, TALK, "away", **fields)
    assert bool(village.take(ANN)) == is_posted


@pytest.mark.parametrize(("fields", "is_answered"), [({}, True), ({"In_Reply_To": "<1@l.test>"}, False)])
async def test_an_unsubscribe_button_is_told_from_a_reply(open_village: Make, fields: dict, is_answered: bool) -> None:
    village = await make_of(open_village)
    await village.join(ANN)
    await village.write(ANN, "talk-leave@l.test", "Unsubscribe", Auto_Submitted="auto-replied", **fields)
    assert bool(village.take(ANN)) == is_answered


async def test_an_expired_held_post_is_removed(open_village: Make) -> None:
    village = await make_of(open_village)
    await village.write(EVE, TALK, "held")
    folder = village.lists.store.held_path("x").parent
    assert len(list(folder.iterdir())) == 1
    village.now += 2 * HELD_LIFE_S
    await village.write(EVE, "talk-request@l.test", "help")
    assert list(folder.iterdir()) == []


@pytest.mark.parametrize(
    "title", ["Talk", "Talk, and more (a.b)", "Zürich \N{GRINNING FACE}", "ä" * 200, "back\\slash", ""]
)
async def test_the_fields_of_a_list_have_their_grammar(open_village: Make, title: str) -> None:
    village = await open_village(title=title, unsubscribe_url="https://l.test/leave", posts="anyone")
    await village.join(ANN)
    await village.write(BOB, TALK, "news")
    long_id = f"<{'x' * 300}@x.test>"
    await village.write(EVE, "talk-request@l.test", "help", **{"Message-ID": long_id})
    for who in (ANN, EVE):
        (arrival,) = village.take(who)
        parsed = email.message_from_bytes(arrival.content)
        assert arrival.content.partition(b"\r\n\r\n")[0].isascii()
        assert "List-Unsubscribe-Post" not in parsed
        phrase, identifier = re.fullmatch(r"(.*?)\s*<([\w.]+)>", parsed["List-Id"], re.DOTALL).groups()
        assert identifier == "talk.l.test"
        mailbox = email.message_from_string(f"From: {phrase} <a@b.test>\n\n", policy=email.policy.default)["From"]
        assert not mailbox.defects
        # Python's parser of addresses puts a space between encoded words (RFC 2047 section 6.2 has none there)
        words = str(make_header(decode_header(phrase))) if "=?" in phrase else mailbox.addresses[0].display_name
        assert words == title
    assert parsed["In-Reply-To"] == parsed["References"] == long_id
    assert parsed["List-Help"] == "<mailto:talk-request@l.test?subject=help>"


@pytest.mark.parametrize("is_held", [False, True])
@pytest.mark.parametrize(
    ("from_list", "stranger", "is_replaced"),
    [("strangers", True, True), ("strangers", False, False), ("always", False, True), ("never", True, False)],
)
async def test_whose_posts_get_the_address_of_the_list(
    open_village: Make, from_list: str, stranger: bool, is_replaced: bool, is_held: bool
) -> None:
    village = await open_village(from_list=from_list, posts="owners" if is_held else "anyone")
    await village.join(ANN)
    village.world.stranger = stranger
    await village.write(BOB, TALK, "news", From=f"Bob <{BOB}>", Sender=EVE, DKIM_Signature="v=1")
    if is_held:
        await village.write(OWNER, re.search(r"talk-confirm\S+", village.take(OWNER)[0].body.decode())[0])
    (copy,) = village.take(ANN)
    seen = [copy.headers.all(name) for name in ("from", "reply-to", "sender", "dkim-signature")]
    replaced = [[f"Bob via talk <{TALK}>"], [BOB], [], []]
    assert seen == (replaced if is_replaced else [[f"Bob <{BOB}>"], [], [EVE], ["v=1"]])


@pytest.mark.parametrize("address", [TALK, "talk-owner@l.test"])
@pytest.mark.parametrize(
    "header",
    [
        b"From: owner@x.test\r\nfrom : owner@x.test\r\n",
        b"From: eve@x.test, owner@x.test\r\n",
        b'From: "owner@x.test" <eve@x.test>\r\n',
        b"From: =?utf-8?q?=3Cowner=40x.test=3E=0D=0AFrom=3A?= <eve@x.test>\r\n",
        b"From: \xff" + "\N{GRINNING FACE}".encode() * 200 + b" <eve@x.test>\r\n",
        b"Subject: no author\r\n",
    ],
)
async def test_no_spelling_keeps_a_stranger_in_from(open_village: Make, header: bytes, address: str) -> None:
    village = await open_village(posts="anyone")
    await village.join(OWNER)
    village.world.stranger = True
    await village.world.send(header + b"\r\ntext\r\n", EVE, address)
    (copy,) = village.take(OWNER)
    (author,) = email.message_from_bytes(copy.content, policy=email.policy.default).get_all("from")
    assert [mailbox.addr_spec for mailbox in author.addresses] == [address]
    assert str(author).count("@") == 1
    assert copy.sender.startswith("talk-bounces")


@pytest.mark.parametrize(
    ("reply", "notices"),
    [("554 Message rejected: Email address is not verified", 2), ("554 no", 2), ("550 5.1.1 no such user", 0)],
)
async def test_the_owner_hears_once_of_each_failed_post(open_village: Make, reply: str, notices: int) -> None:
    village = await make_of(open_village)
    await village.join(ANN, BOB)
    for _ in range(2):
        await village.world.send(b"From: ann@x.test\r\nSubject: agenda\r\n\r\ntext\r\n", ANN, TALK)
        for copy in village.take(ANN) + village.take(BOB):
            report = (
                "Content-Type: multipart/report; boundary=b\r\n\r\n--b\r\nContent-Type: message/delivery-status\r\n\r\n"
                f"Final-Recipient: rfc822; {copy.recipient.address}\r\nAction: failed\r\nStatus: 5.0.0\r\n"
                f"Diagnostic-Code: smtp; {reply}\r\n\r\n--b\r\nContent-Type: message/rfc822\r\n\r\n"
            ).encode() + copy.content
            await village.world.send(report, "", copy.sender)
            await village.world.send(report, "", "talk-bounces@l.test")  # as the bounce of a notice would come
    told = [notice.body.decode() for notice in village.take(OWNER)]
    assert [reply in text and "agenda" in text for text in told] == [True] * notices


@pytest.mark.parametrize(("sender", "told"), [(EVE, [EVE]), ("", [])])
async def test_a_stranger_hears_once_that_mail_to_the_owners_has_failed(
    open_village: Make, sender: str, told: list[str]
) -> None:
    village = await open_village(owners=[OWNER, ANN])
    village.world.stranger = True
    await village.world.send(b"From: bob@x.test\r\nSubject: a question\r\n\r\ntext\r\n", sender, "talk-owner@l.test")
    for copy in village.world.take():
        await village.bounce(copy.recipient.address, to=copy.sender)
    await village.bounce(OWNER, to="talk-bounces+guessed@l.test")
    notices = village.world.take()
    assert [notice.recipient.address for notice in notices] == told
    for notice in notices:
        assert b"a question" in notice.body
        assert b"5.1.1" in notice.body
        assert OWNER.encode() not in notice.content
        await village.bounce(EVE, to=notice.sender)
    assert not village.world.take()


@pytest.mark.slow
async def test_a_loop_with_an_owners_responder_ends_and_the_owner_is_still_obeyed(open_village: Make) -> None:
    village = await make_of(open_village)
    await village.write(OWNER, "talk-request@l.test", "help")
    count = 0
    while count < 150 and (answers := village.take(OWNER)):
        count += 1
        await village.write(OWNER, "talk-request@l.test", f"Re: {answers[0].headers.get('subject')}", "I am away.")
    assert count == 100
    await village.write(OWNER, "talk-request@l.test", f"add {ANN}")
    await village.confirm(OWNER)
    assert village.members() == [ANN]


async def test_each_line_of_a_request_is_obeyed_or_quoted(open_village: Make) -> None:
    village = await make_of(open_village)
    skipped = ["Hello,", "add Cy <cy@>", f"remvoe {EVE}", f"remove {EVE}", "x" * 150, f"> add {EVE}"]
    await village.write(OWNER, "talk-request@l.test", f"add {ANN}", "\r\n".join([*skipped, f"add Bob <{BOB}>"]))
    (answer,) = village.world.arrived(OWNER)
    assert sorted(re.findall(r"(?m)^> (.*)\r", answer.body.decode())) == sorted(skipped)
    await village.confirm(OWNER)
    assert village.members() == [ANN, BOB]


@pytest.mark.parametrize("member", ["j\xf6rg@b\xfccher.test", '"ann bob"@x.test', "ann@[192.0.2.1]", "a=?b?=@x.test"])
async def test_an_unusual_address_is_added_and_welcomed(open_village: Make, member: str) -> None:
    village = await make_of(open_village)
    await village.write(OWNER, "talk-request@l.test", text=f"add Name <{member}>")
    await village.confirm(OWNER)
    assert village.members() == [member]
    (welcome,) = village.take(member)
    assert welcome.headers.get("to") == member


async def test_a_forged_request_sends_little_text_to_its_victim(open_village: Make) -> None:
    village = await make_of(open_village)
    await village.write(EVE, "talk-request@l.test", "", "".join(f"buy {number}\r\n" for number in range(50)))
    (answer,) = village.take(EVE)
    assert answer.body.count(b"> buy") == 20
    assert b"> 30\r\n" in answer.body


def test_links_are_uris() -> None:
    assert build_mailto("a&b%c?+x@l.test") == "mailto:a%26b%25c%3F+x@l.test"


async def test_only_the_addresses_of_a_list_may_be_expanded() -> None:
    sink = Lists({"team@a.test": {"owners": ["ann@b.test"]}}, unknown="pass")
    said = [await sink.may_expand(Recipient(f"{name}@a.test")) for name in ("team", "team-owner", "bob")]
    assert said == [True, True, False]


def test_the_addresses_of_a_list() -> None:
    book = ListDirectory({TALK: {"owners": [OWNER]}})
    roles = {
        "talk": Role.POST,
        "TALK": Role.POST,
        "talk-subscribe": Role.JOIN,
        "talk-unsubscribe": Role.LEAVE,
        "talk-owner": Role.OWNER,
        "talk-confirm+abc": Role.CONFIRM,
        "talk-bounces+a=b.test": Role.BOUNCES,
        "talk+x": None,
        "talk-other": None,
        "walk": None,
    }
    for local, role in roles.items():
        found = book.find(f"{local}@L.test")
        assert (found.role if found is not None else None) is role, local


@pytest.mark.parametrize(
    ("settings", "words"),
    [
        ({"owners": []}, "owners must not be empty"),
        ({"owners": ["nobody"]}, "'nobody' is not an address"),
        ({"owners": "a@b.test"}, "owners: must be a list"),
        ({"owners": [OWNER], "posts": "robots"}, "posts: must be one of"),
        ({"owners": [OWNER], "unsubscribe_url": "http://x"}, "must be an https URL"),
        ({"owners": [OWNER], "bounces_max": 0}, "bounces_max must be at least 1"),
        ({"owners": [OWNER], "colour": "red"}, "colour: unknown key"),
    ],
)
def test_settings_that_mean_nothing(settings: dict[str, object], words: str) -> None:
    with pytest.raises(ValueError, match=words):
        Lists({TALK: settings})
    with pytest.raises(ValueError, match="has that address"):
        Lists({TALK: {"owners": [OWNER]}, "talk-join@l.test": {"owners": [OWNER]}})


def test_a_bounce_finds_its_member_without_trying_the_others(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with closing(Store(tmp_path)) as store:
        key = store.verp_key(TALK)
        add_members(store, TALK, [ANN], 0)
        assert store.find_member(TALK, verp_tag(key, ANN.upper())) == ANN
        add_members(store, TALK, [BOB], 0)
        assert store.recipients(TALK) == [ANN, BOB]
        assert store.find_member(TALK, verp_tag(key, BOB)) == BOB
        monkeypatch.delattr("smtp_edge.features.builtin_sinks.lists.store.verp_tag")
        assert [store.find_member(TALK, tag) for tag in ("nonsense", "", "ann=x.test")] == ["", "", ""]
        store.change(TALK, "suspension", 0, lambda state: state.disable(BOB) or [])
        assert [store.find_member(TALK, verp_tag(key, who)) for who in (ANN, BOB)] == [ANN, ""]


def test_reports() -> None:
    assert not read_bounce(b"Subject: no report\r\n\r\nStatus: 5.1.1\r\n").is_hard


def parse(arrival):
    return email.message_from_bytes(arrival.content, policy=email.policy.default)


async def hold(village, post=b"From: eve@x.test\r\n\r\napprove\r\n"):
    """Send a post of a non-member, and return the notice for the owner."""
    await village.join(ANN)
    await village.world.send(post, EVE, TALK)
    village.take(EVE)
    (notice,) = village.take(OWNER)
    assert notice.content.isascii()
    return parse(notice)


@pytest.mark.parametrize(
    ("text", "fields", "told"),
    [
        ("approve", {}, [ANN]),
        ('\r\n "Approve", thanks\r\n> refuse', {}, [ANN]),
        ("<html><body><div>approve&nbsp;</div><blockquote>refuse", {"Content_Type": "text/html"}, [ANN]),
        ("REFUSE.\r\n> approve", {}, [EVE]),
        ("approve", {"Auto_Submitted": "auto-replied"}, []),
        ("I am away.\r\n{notice}", {}, [OWNER]),
        ("{notice}", {}, [OWNER]),
        ("> approve", {}, [OWNER]),
        ("Approve?", {}, [OWNER]),
        ("Do not approve", {}, [OWNER]),
        ("From: eve@x.test\r\n\r\napprove", {"Content_Type": "message/rfc822"}, [OWNER]),
    ],
)
async def test_only_the_first_word_of_a_moderator_decides(open_village, text, fields, told):
    village = await open_village()
    notice = await hold(village)
    address = notice["From"].addresses[0].addr_spec
    reply = text.format(notice=notice.get_body().get_content())
    await village.write(OWNER, address, f"Re: {notice['Subject']}", reply, **fields)
    assert [one.recipient.address for one in village.world.take()] == told
    await village.write(OWNER, address, "later", "approve")
    assert bool(village.take(ANN)) is (told in ([], [OWNER]))


@pytest.mark.parametrize(("whole_bytes_max", "files"), [(10**6, [bytes(100_000)]), (1000, [])])
@pytest.mark.parametrize("encoding", ["base64", "8bit"])
async def test_a_moderator_can_read_the_attached_post(open_village, monkeypatch, whole_bytes_max, files, encoding):
    monkeypatch.setattr(held_copy, "WHOLE_BYTES_MAX", whole_bytes_max)
    post = EmailMessage(email.policy.SMTP)
    post["Subject"] = "Grüße"
    post.add_attachment(bytes(100_000), "image", "png")
    post.add_attachment("Dürfen wir?", cte=encoding, disposition="inline")
    notice = await hold(await open_village(), post.as_bytes())
    (shown,) = [part.get_content() for part in notice.iter_attachments()]
    assert (shown["Subject"], shown.get_body().get_content().strip()) == ("Grüße", "Dürfen wir?")
    assert [part.get_content() for part in shown.iter_attachments()] == files


@pytest.mark.parametrize(
    ("tag", "subject", "shown"),
    [
        ("[Talk] ", "lunch", "[Talk] lunch"),
        ("[Talk]", "", "[Talk]"),
        ("[Talk]", "AW:[talk]lunch", "AW:[talk]lunch"),
        ("[Talk]", "=?utf-8?q?Re:_=5BTa?=\r\n =?utf-8?b?bGtdIMOk?=", "Re: [Talk] ä"),
        ("[Talk]", "=?iso-8859-1?q?=E4?=", "[Talk] ä"),
        ("[Café]", "=?iso-8859-1?q?=E4?=", "[Café] ä"),
        ("[Café]", "lunch", "[Café] lunch"),
        ("[Café]", "Re: [Café] lunch", "Re: [Café] lunch"),
        ("Talk", "talking", "Talk talking"),
    ],
)
async def test_a_subject_has_the_tag_once(open_village, tag, subject, shown):
    village = await open_village(subject_tag=tag)
    await village.join(ANN)
    await village.write(ANN, TALK, subject)
    assert parse(*village.take(ANN))["Subject"] == shown


@pytest.mark.parametrize(
    ("settings", "author", "signed", "shown"),
    [
        ({}, BOB, "from:subject:reply-to", BOB),
        ({"subject_tag": "[T]"}, BOB, "from:subject", TALK),
        ({"subject_tag": "[T]", "from_list": "never"}, BOB, "from:subject", TALK),
        ({"subject_tag": "[T]"}, "staff@l.test", "from:subject", "staff@l.test"),
        ({"reply_to_list": True}, BOB, "from:subject", BOB),
        ({"reply_to_list": True}, BOB, "from:reply-to", TALK),
    ],
)
async def test_a_post_whose_signature_the_list_breaks_gets_its_from(open_village, settings, author, signed, shown):
    village = await open_village(posts="anyone", **settings)
    await village.join(ANN)
    smime = 'multipart/signed; protocol="application/pkcs7-signature"'
    await village.write(author, TALK, "x", DKIM_Signature=f"h={signed}", Reply_To=EVE, Content_Type=smime)
    post = parse(*village.take(ANN))
    assert post["From"].addresses[0].addr_spec == shown
    assert post.get_all("Reply-To") == [TALK if "reply_to_list" in settings else EVE]
    assert ("X-smtpmesh-Modified" in post) is (shown == TALK)


@pytest.mark.parametrize(
    ("reply_to_list", "fields", "copied"),
    [(True, {}, [BOB]), (True, {"Cc": EVE}, [f"{BOB}, {EVE}"]), (True, {"Cc": BOB}, [BOB]), (False, {}, None)],
)
async def test_an_author_who_loses_from_and_reply_to_is_in_cc(open_village, reply_to_list, fields, copied):
    village = await open_village(posts="anyone", from_list="always", reply_to_list=reply_to_list)
    await village.join(ANN)
    await village.write(BOB, TALK, "x", **fields)
    assert parse(*village.take(ANN)).get_all("Cc") == copied
