"""An invisible character in a table or list is dropped, or named with its place. It never hides an entry silently."""

import random
from pathlib import Path

import pytest

from smtp_edge.auth.api import AuthError
from smtp_edge.auth.senders import SenderMap
from smtp_edge.auth.users import hash_password, read_users, set_user
from smtp_edge.base.tables.lookup import Tables
from smtp_edge.base.tables.match_list import MatchList
from smtp_edge.config.settings import ListenerSettings, SinkSettings
from smtp_edge.config.text_files import drop_invisible
from smtp_edge.config.values.section import SectionError, parse_section
from smtp_edge.sinks.engine.loading import load_sinks

SEED = 68
WITHOUT_WIDTH = "\ufeff\u200b\u200c\u200d\u200e\u202c\u2060\xad\u2028\ufe0f\x1a\x7f"
SPACES = "\xa0\u2007\u202f\u3000"
TABLES = [
    ("hash", "a.test OK", "bad.test REJECT go away", "bad.test"),
    ("cidr", "10.0.0.0/8 OK", "192.0.2.0/24 REJECT go away", "192.0.2.1"),
    ("pcre", "/^a$/ OK", "/^bad/ REJECT go away", "bad.test"),
    ("aliases", "a: b", "bad: REJECT go away", "bad"),
]


def write(folder: Path, text: str) -> Path:
    (folder / "table").write_text(text, "utf-8")
    return folder / "table"


@pytest.mark.parametrize(("kind", "first", "row", "key"), TABLES)
async def test_a_row_works_or_is_named(kind: str, first: str, row: str, key: str, tmp_path: Path) -> None:
    rng = random.Random(SEED)
    for at in range(len(row) + 1):
        for character in (*rng.sample(WITHOUT_WIDTH, 2), *(SPACES if at == 0 or row[at : at + 1] == " " else "")):
            spoilt = row[:at] + character + row[at + (row[at : at + 1] == " ") :]
            try:
                tables = Tables(f"{kind}:{write(tmp_path, f'{first}{chr(10)}{spoilt}')}")
                said = "" if await tables.lookup(key) == "REJECT go away" else str(tables.list_file_warnings())
            except ValueError as error:
                said = str(error)
            assert not said or "line 2" in said, f"seed {SEED}: {spoilt!r}"


@pytest.mark.parametrize(
    "row", ["\ufeffb.test NO", "b.test\xa0NO", "b.test\u200b NO\u200e", "\ufeff# a\xadb\nb.test NO"]
)
async def test_a_plain_meaning_needs_no_warning(row: str, tmp_path: Path) -> None:
    tables = Tables(f"hash:{write(tmp_path, f'a.test OK{chr(10)}{row}')}")
    assert (await tables.lookup("b.test"), tables.list_file_warnings()) == ("NO", [])


async def test_a_warning_ends_when_the_line_is_typed_again(tmp_path: Path) -> None:
    path = write(tmp_path, "a.test OK\ufeffb.test NO\n\xa0c.test NO\n")
    tables = Tables(f"hash:{path}")
    assert tables.list_file_warnings() == [
        f"{path}: line 1: it has an invisible character (U+FEFF); type the line again; "
        f"{path}: line 2: it begins with an unusual space, which does not continue an entry"
    ]
    write(tmp_path, "a.test OK\nb.test NO\n")
    assert (await tables.lookup("b.test"), tables.list_file_warnings()) == ("NO", [])


async def test_a_pattern_for_an_invisible_character_does_not_match_everything(tmp_path: Path) -> None:
    tables = Tables(f"pcre:{write(tmp_path, '/' + chr(0x200B) + '/ REJECT')}")
    assert await tables.lookup_each(["plain", "hid\u200bden"]) == [None, "REJECT"]


def test_a_zero_width_non_joiner_inside_a_word_is_kept() -> None:
    persian = "\u0645\u06cc\u200c\u0631\u0648\u0645"
    assert drop_invisible(f"{persian}\u200b OK") == (f"{persian} OK", "")


async def test_files_of_items_users_and_senders(tmp_path: Path) -> None:
    assert await MatchList([str(write(tmp_path, "a.test\n\ufeffb.test\u200b\n"))], "domains").matches("b.test")
    assert SenderMap.load(write(tmp_path, "\n\ufeffann\u200b:\xa0a@b.test\u200e\n")).permits("ann", "a@b.test")
    users = f"# staff\n\ufeffann:{hash_password('x')}\u200b\n"
    assert list(read_users(write(tmp_path, users))) == ["ann"]
    assert set_user(users, "ann", None) == "# staff\n"
    with pytest.raises(AuthError, match=r"line 2: it has an invisible character \(U\+00AD\)"):
        read_users(write(tmp_path, users.replace("ann", "an\xadn")))


def test_lists_in_the_configuration() -> None:
    listener = parse_section(ListenerSettings, {"relay_domains": ["\ufeffa.test\xa0", "b.test\u200b"]})
    assert listener.relay_domains == ("a.test", "b.test")
    with pytest.raises(SectionError, match=r"relay_domains\[1\]: has an invisible character \(U\+200B\)"):
        parse_section(ListenerSettings, {"relay_domains": ["a.test", "b.\u200btest"]})
    checks = SinkSettings(use="header_checks", rule="ehlo=a.te\xadst", with_={"remove": ["X-A\u200b"]})
    command = SinkSettings(use="exec", with_={"command": ["/bin/true", "a\u200bb"]})
    first, second = (vars(configured.sink) for configured in load_sinks([checks, command]))
    assert (first["_removed"], second["_command"]) == ({"x-a"}, ("/bin/true", "a\u200bb"))
    assert first["setting_warnings"] == ("its rule has an invisible character (U+00AD); type it again",)
