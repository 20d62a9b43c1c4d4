"""A table that a script is rewriting in place keeps its old content, and refuses nothing for good."""

from pathlib import Path

import pytest

from smtp_edge.auth.api import AuthUnavailable
from smtp_edge.auth.users import UsersFile, hash_password
from smtp_edge.base.monitoring.problems import Problems
from smtp_edge.base.runtime import watched_files
from smtp_edge.base.tables import watched_list
from smtp_edge.base.tables.lookup import Tables
from smtp_edge.base.tables.match_list import MatchList
from smtp_edge.features.builtin_sinks.aliases.sink import Aliases
from smtp_edge.features.builtin_sinks.recipients.sink import Recipients
from smtp_edge.setup.file_watcher import FileWatcher
from smtp_edge.sinks.engine.chain import ConfiguredSink
from smtp_edge.sinks.testing import CLIENT, ask
from tests.support.parts.listening import open_listener

MESSAGE = b"Subject: x\r\n\r\nhello\r\n"


def write(path: Path, text: str) -> None:
    path.write_text(text)


@pytest.fixture
def path(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setattr(watched_files, "REWRITE_S", 0)
    (tmp_path / "table").write_text("a old\nb old\nc old\n")
    return tmp_path / "table"


async def test_the_old_content_serves_until_the_writer_closes_the_file(path: Path) -> None:
    tables = Tables(f"hash:{path}")
    with path.open("w", buffering=1) as file:
        assert await tables.lookup("c") == "old"
        file.write("a new\nb new\nd new\ne new\n")  # longer than before
        assert (await tables.lookup("c"), tables.has_unfinished_files) == ("old", True)
    assert (await tables.lookup("c"), tables.has_unfinished_files) == (None, False)


async def test_a_closed_file_is_unfinished_while_it_grows_again(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(watched_files, "REWRITE_S", 3600)
    tables = Tables(f"hash:{path}")
    write(path, "")
    assert tables.has_unfinished_files
    write(path, "a new\nb new\nd new\ne new\n")
    assert await tables.lookup("c") == "old"


async def test_appended_lines_apply_although_the_file_is_open(path: Path) -> None:
    tables = Tables(f"hash:{path}")
    with path.open("a", buffering=1) as file:
        file.write("d new\n")
        assert await tables.lookup("d") == "new"


@pytest.mark.parametrize(("text", "value"), [("a new\nb new\n", "new"), ("a new\n", "old")])
async def test_a_quiet_open_file_applies_unless_half_is_gone(
    path: Path, monkeypatch: pytest.MonkeyPatch, text: str, value: str
) -> None:
    monkeypatch.setattr(watched_list, "OPEN_S", 0)
    tables = Tables(f"hash:{path}")
    problems = Problems()
    watcher = FileWatcher(lambda: tables.watched_files, problems)
    with path.open("w", buffering=1) as file:
        file.write(text)
        assert await tables.lookup("a") == value
        await watcher.check()
        assert [str(path) in finding.text for finding in problems.current()] == [True] * (value == "old")
        await tables.watched_files[0].reload()
        await watcher.check()
        assert (await tables.lookup("a"), problems.current()) == ("new", [])


async def test_a_list_knows_of_a_table_that_its_file_names(path: Path) -> None:
    path.with_name("list").write_text(f"hash:{path}\n")
    items = MatchList([str(path.with_name("list"))], "domains")
    with path.open("w"):
        assert items.has_unfinished_files


@pytest.mark.parametrize("rewritten", ["recipients", "aliases"])
async def test_an_unknown_recipient_is_deferred(path: Path, rewritten: str) -> None:
    path.with_name("recipients").write_text("ann@example.org\n")
    path.with_name("aliases").write_text("info@example.org: ann@example.org\n")
    kinds = {"recipients": Recipients, "aliases": Aliases}
    sinks = [ConfiguredSink(name, kind(path=str(path.with_name(name)))) for name, kind in kinds.items()]

    async def offer(name: str) -> str:
        return (await ask(sinks, MESSAGE, recipients=[f"{name}@example.org"])).reply[:3]

    assert await offer("new") == "550"
    with path.with_name(rewritten).open("w"):
        assert [await offer(name) for name in ("ann", "info", "new")] == ["", "", "451"]


async def test_a_domain_that_is_not_yet_listed_is_deferred(path: Path) -> None:
    write(path, "old.example\n")
    async with open_listener(path.parent, allow_networks=[], relay_domains=[str(path)]) as door:
        client = await door.client()
        with path.open("w"):
            client.write(b"MAIL FROM:<>\r\nRCPT TO:<a@old.example>\r\nRCPT TO:<a@new.example>\r\n")
            assert [reply[:3] for reply in await client.replies(3)] == ["250", "250", "451"]


@pytest.mark.slow
async def test_a_login_is_not_refused_for_good(path: Path) -> None:
    write(path, f"sue:{hash_password('secret')}\n")
    users = UsersFile(path)
    with path.open("w"):
        assert await users.verify("sue", "secret", CLIENT) == "sue"
        with pytest.raises(AuthUnavailable):
            await users.verify("bob", "secret", CLIENT)
