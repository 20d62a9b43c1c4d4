"""A file is parsed once for all its users, and its previous content answers only to accept."""

import asyncio
import gc
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from smtp_edge.auth.senders import SenderMap
from smtp_edge.auth.users import UsersFile, hash_password
from smtp_edge.base.tables import file, shared
from smtp_edge.config.files.tables import TableError
from smtp_edge.config.sections.listeners import AccessSettings, ListenerSettings
from smtp_edge.config.values.section import parse_section
from smtp_edge.core.receive.policy.access_rules import AccessRules, AccessStage, ClientFacts
from smtp_edge.core.receive.policy.relay_policy import RelayPolicy
from smtp_edge.core.receive.policy.session_lists import LookupNeeded
from smtp_edge.envelope import Envelope, Recipient
from smtp_edge.features.builtin_sinks.aliases.sink import Aliases
from smtp_edge.features.builtin_sinks.recipients.sink import UNKNOWN, Recipients
from smtp_edge.features.builtin_sinks.rewrite import Rewrite
from smtp_edge.sinks.api import MatchList, Tables
from smtp_edge.sinks.testing import CLIENT
from tests.waiting import LIMIT_S

USERS = {
    "networks": (lambda path: MatchList([path], "networks"), "192.0.2.{}\n"),
    "addresses": (lambda path: MatchList([path], "addresses"), "u{}@a.test\n"),
    "hash": (lambda path: Tables(f"hash:{path}"), "u{} OK\n"),
    "cidr": (lambda path: Tables(f"cidr:{path}"), "192.0.2.{} OK\n"),
    "pcre": (lambda path: Tables(f"pcre:{path}"), "/u{}/ OK\n"),
    "recipients": (Recipients, "u{}@a.test\n"),
    "aliases": (Aliases, "u{}@a.test: b@a.test\n"),
    "rewrite": (Rewrite, "u{}@a.test b@a.test\n"),
    "users": (lambda path: UsersFile(Path(path)), "u{}:scrypt$1$1$1$AA==$AA==\n"),
    "senders": (lambda path: SenderMap.watch(Path(path)), "u{}: b@a.test\n"),
}
File = Path
"""A small file, which an asynchronous test may write without a thread."""


class Parser:
    """Counts how often files are parsed, and lets a test hold up the parsing."""

    def __init__(self) -> None:
        self.count = 0
        self.may_go = threading.Event()
        self.may_go.set()
        self.has_begun = threading.Event()

    def hold(self) -> None:
        self.may_go.clear()
        self.has_begun.clear()


@pytest.fixture
def parser(monkeypatch: pytest.MonkeyPatch) -> Iterator[Parser]:
    parser = Parser()
    parse_table = shared.parse_table

    def parse(*given: object, **named: object) -> object:
        parser.count += 1
        parser.has_begun.set()
        assert parser.may_go.wait(LIMIT_S)
        return parse_table(*given, **named)

    monkeypatch.setattr(shared, "parse_table", parse)
    monkeypatch.setattr(file, "LARGE_BYTES", 1)
    yield parser
    parser.may_go.set()


@pytest.fixture
def table(tmp_path: Path) -> File:
    return tmp_path / "table"


async def wait_for_reading(parser: Parser, question: object) -> object:
    """Return the answer to a question, after checking that it waits for the parser."""
    task = asyncio.ensure_future(question)
    assert await asyncio.to_thread(parser.has_begun.wait, LIMIT_S)
    assert not task.done()
    parser.may_go.set()
    return await task


async def is_refused(rules: AccessRules, sender: str) -> bool:
    session = rules.begin_session()
    while True:
        try:
            return session.decide(ClientFacts("192.0.2.1", sender=sender), AccessStage.MAIL) is not None
        except LookupNeeded as needed:
            await needed.look_up()


def build_rules(*rules: dict[str, object]) -> AccessRules:
    return AccessRules([parse_section(AccessSettings, rule) for rule in rules])


@pytest.mark.parametrize("kind", USERS)
async def test_a_file_is_parsed_once_for_all_users_and_again_after_a_change(
    parser: Parser, table: File, kind: str
) -> None:
    open_user, line = USERS[kind]
    table.write_text(line.format(1))
    users = [open_user(str(table)) for _ in range(3)]
    table.write_text(line.format(1))
    users.append(open_user(str(table)))
    assert parser.count == 1
    table.write_text(line.format(22))
    await asyncio.gather(*(each.current() for user in users for each in getattr(user, "watched_files", [user])))
    assert parser.count == 2


async def test_users_with_other_settings_get_their_own_content(table: File) -> None:
    table.write_text("a.test\n")
    lists = [MatchList([str(table)], "domains", subdomains=subdomains) for subdomains in (False, True)]
    assert [await items.matches("www.a.test") for items in lists] == [False, True]


async def test_a_new_user_sees_a_change_of_a_file_that_an_unchanged_file_names(table: File, tmp_path: Path) -> None:
    (tmp_path / "inner").write_text("a.test\n")
    table.write_text(f"{tmp_path}/inner\n")
    first = MatchList([str(table)], "domains")
    (tmp_path / "inner").write_text("not a,, domain!\n")
    with pytest.raises(TableError, match="inner: line 1"):
        MatchList([str(table)], "domains")
    assert await first.matches("a.test")


async def test_a_mistake_is_found_once_and_reported_to_each_user(parser: Parser, table: File) -> None:
    table.write_text("192.0.2.1\n")
    watched = [MatchList([str(table)], "networks").watched_files[0] for _ in range(2)]
    table.write_text("wrong\n")
    for each in watched:
        await each.current()
        assert "line 1: 'wrong' is not a network" in each.fault
    assert parser.count == 2


@pytest.mark.slow
def test_content_is_freed_with_its_last_user_unless_it_is_kept(parser: Parser, table: File) -> None:
    table.write_text("a OK\n")
    with shared.keep_tables():
        for _ in range(2):
            Tables(f"hash:{table}")
            gc.collect()
    assert parser.count == 1
    gc.collect()
    Tables(f"hash:{table}")
    assert parser.count == 2


async def test_a_block_list_that_is_being_read_lets_mail_pass_and_refuses_none(parser: Parser, table: File) -> None:
    table.write_text("gone@a.test\n")
    rules, other_rules = (build_rules({"action": "reject", "sender": [str(table)]}) for _ in range(2))
    parser.hold()
    table.write_text("added@a.test\n")
    assert not await is_refused(rules, "ann@a.test")
    assert not await wait_for_reading(parser, is_refused(rules, "gone@a.test"))
    assert await is_refused(rules, "added@a.test")
    assert await is_refused(other_rules, "added@a.test")


async def test_a_sender_who_was_just_permitted_is_not_refused(parser: Parser, table: File) -> None:
    table.write_text("ann@a.test\n")
    rules = build_rules({"action": "permit", "sender": [str(table)]}, {"action": "reject"})
    parser.hold()
    table.write_text("ann@a.test\nadded@a.test\n")
    assert not await is_refused(rules, "ann@a.test")
    assert not await wait_for_reading(parser, is_refused(rules, "added@a.test"))


async def test_a_small_file_applies_at_once(parser: Parser, table: File, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(file, "LARGE_BYTES", 100)
    table.write_text("gone@a.test\n")
    rules = build_rules({"action": "reject", "sender": [str(table)]})
    table.write_text("added@a.test\n")
    assert await is_refused(rules, "added@a.test")


async def test_a_file_that_only_a_look_up_reads_applies_at_once(parser: Parser, table: File, tmp_path: Path) -> None:
    (tmp_path / "inner").write_text("gone@a.test\n")
    table.write_text(f"{tmp_path}/inner\n")
    rules = build_rules({"action": "reject", "sender": [str(table)]})
    (tmp_path / "inner").write_text("added@a.test\n")
    assert await is_refused(rules, "added@a.test")


@pytest.mark.parametrize("key", ["path", "tables"])
async def test_a_known_recipient_passes_and_a_new_one_waits(parser: Parser, table: File, key: str) -> None:
    table.write_text("ann@a.test OK\n")
    sink = Recipients(**{key: str(table)})
    envelope = Envelope("s@b.test", ())
    parser.hold()
    table.write_text("ann@a.test OK\nadded@a.test OK\n")
    assert await sink.rcpt(CLIENT, envelope, Recipient("ann@a.test")) is None
    assert await wait_for_reading(parser, sink.rcpt(CLIENT, envelope, Recipient("added@a.test"))) is None
    assert await sink.rcpt(CLIENT, envelope, Recipient("bob@a.test")) == UNKNOWN


async def test_a_change_during_a_reading_is_waited_for_too(parser: Parser, table: File) -> None:
    table.write_text("a 1\n")
    tables = Tables(f"hash:{table}")
    parser.hold()
    table.write_text("a 22\n")
    first = asyncio.create_task(tables.lookup("a"))
    assert await asyncio.to_thread(parser.has_begun.wait, LIMIT_S)
    table.write_text("a 333\n")
    assert await wait_for_reading(parser, tables.lookup("a")) == "333"
    await first


async def test_the_previous_content_lets_nobody_relay(parser: Parser, table: File) -> None:
    table.write_text("192.0.2.1\n")
    policy = RelayPolicy(parse_section(ListenerSettings, {"allow_networks": [str(table)]})).begin_session()
    parser.hold()
    table.write_text("192.0.2.22\n")
    with pytest.raises(LookupNeeded) as needed:
        policy.networks.hold("192.0.2.1")
    await wait_for_reading(parser, needed.value.look_up())
    assert not policy.networks.hold("192.0.2.1")


@pytest.mark.slow
async def test_a_login_waits_for_the_new_users(parser: Parser, table: File) -> None:
    hashed = hash_password("secret")
    table.write_text(f"gone:{hashed}\n")
    users = UsersFile(table)
    parser.hold()
    table.write_text(f"added:{hashed}\n")
    assert await wait_for_reading(parser, users.verify("gone", "secret", CLIENT)) is None
    assert await users.verify("added", "secret", CLIENT) == "added"
