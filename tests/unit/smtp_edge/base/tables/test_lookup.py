"""Postfix's tables are read by their names, and a look-up that cannot finish fails."""

import asyncio
import contextlib
import os
import random
import threading
from pathlib import Path

import pytest

from smtp_edge.base.runtime import watched_files
from smtp_edge.base.tables import regexp
from smtp_edge.sinks.api import Found, LookupFailed, MatchList, Tables, find_address


def write(folder: Path, kind: str, text: str) -> str:
    (folder / "table").write_text(text)
    return f"{kind}:{folder}/table"


@pytest.mark.parametrize(
    ("kind", "text", "key", "value"),
    [
        ("proxy:lmdb", "Ann@A.example  x,\n  y\nann@a.example z", "ANN@a.example", "x,  y"),
        ("aliases", 'root:ann, bob\n"a b": c', "Root", "ann, bob"),
        ("cidr", "10.0.0.0/8 wide\n10.1.0.0/16 narrow", "10.1.0.1", "wide"),
        ("cidr", "!10.0.0.0/8 other", "::1", None),
        ("cidr", "if 10.0.0.0/8\n!10.1.0.0/16 in\nendif\n0.0.0.0/0 out", "10.1.0.1", "out"),
        ("regexp", "/^(a|ab)/ $1", "abc", "ab"),
        ("regexp", "/a/!/b/ x", "ab", None),
        ("regexp", r"/^[\d]$/ x", "1", None),
        ("regexp", "/^a$/ x", "a\n", None),
        ("regexp", "/^a.b$/ x", "a\nb", "x"),
        ("regexp", "/^b/m x", "a\nb", "x"),
        ("regexp", "/^(.)(x)?/ $1$2$$", "\udcff", "\udcff$"),
        ("pcre", "/^(a|ab)/ $1", "abc", "a"),
        ("pcre", r"/^(?!owner-)(\d+)\Q.+\E\z/ ${1}x", "12.+", "12x"),
        ("pcre", "/(a+)/U $1", "aaa", "a"),
        ("pcre", "/b # note/xA x", "ab", None),
        ("pcre", "/a$/E x", "a\n", None),
        ("pcre", "/^ab{e}/ x", "ab", None),
        ("pcre", r"/^(?<n>[[:alpha:]])\k<n>\x{41}/i x", "bbA", "x"),
        ("pcre", "/ü/ x", "grün", "x"),
    ],
)
async def test_a_key_gives_its_value(tmp_path: Path, kind: str, text: str, key: str, value: str | None) -> None:
    assert await Tables(write(tmp_path, kind, text)).lookup(key) == value


@pytest.mark.parametrize(
    ("names", "value"),
    [
        ("inline:{b=1}, inline:{ {A = 2, 3} }", "2, 3"),
        ("static:{two words}", "two words"),
        ("regexp:{ {/b/ 1}, {/^(a){1}$/ <$1>} }", "<a>"),
        ("unionmap:{inline:{a=1}, inline:{b=2}, static:3}", "1,3"),
        ("pipemap:{inline:{a=b}, inline:{b=c}}", "c"),
        ("pipemap:{inline:{b=b}, static:c}", None),
    ],
)
async def test_a_name_may_hold_the_table(names: str, value: str | None) -> None:
    assert await Tables(names).lookup("a") == value


@pytest.mark.parametrize(
    ("kind", "text", "message"),
    [
        ("hash", "lonely\nalone", "line 1: expected a key"),
        ("cidr", "if 10.0.0.1/8\n0.0.0.0/0 OK\nendif", "line 1: .* did you mean 10.0.0.0/8"),
        ("regexp", "if /a/q\n/./ OK\nendif", "line 1: 'q' is not a flag"),
        ("regexp", " if /a/\n/./ OK\n/b/ OK\nendif", "line 4: endif without if"),
        ("pcre", "/b/ OK\n/\\g{-1}/ REJECT", "line 2: "),
        ("cidr", "10.0.0.1/8 OK", "did you mean 10.0.0.0/8"),
        ("regexp", "/a/ x\nendif", "line 2: endif without if"),
        ("regexp", "/(?i)a/ x", "use a table of type pcre"),
        ("regexp", "/(a)/ $1x", "is not a group"),
        ("pcre", "/(a/ x", "line 1: the pattern is not valid"),
        ("pcre", "/a/q x", "'q' is not a flag"),
        ("nis", "", "not supported"),
    ],
)
def test_a_mistake_is_named(tmp_path: Path, kind: str, text: str, message: str) -> None:
    with pytest.raises(ValueError, match=message):
        Tables(write(tmp_path, kind, text))


@pytest.mark.parametrize(
    ("kind", "bad", "good", "key"),
    [
        ("hash", "lonely", "a x", "a"),
        ("hash", "  a indented", "a x", "a"),
        ("aliases", "a", "a: x", "a"),
        ("cidr", "10.0.0.1/8 bad", "10.0.0.0/8 x", "10.0.0.1"),
        ("cidr", "10.0.0.1", "10.0.0.0/8 x", "10.0.0.1"),
        ("regexp", "a bad", "/a/ x", "a"),
        ("regexp", "/a/ $1", "/a/ x", "a"),
        ("pcre", "/a/q bad", "/a/ x", "a"),
    ],
)
async def test_a_line_that_postfix_skips_is_skipped_and_named(
    tmp_path: Path, kind: str, bad: str, good: str, key: str
) -> None:
    tables = Tables(write(tmp_path, kind, f"{bad}\n{good}"))
    assert await tables.lookup(key) == "x"
    (watched,) = tables.watched_files
    assert watched.warning.startswith(f"{tmp_path}/table: 1 line is skipped: line 1: ")
    write(tmp_path, kind, good)
    await tables.lookup(key)
    assert watched.warning == ""


def test_a_list_file_passes_on_the_warnings_of_its_tables(tmp_path: Path) -> None:
    (tmp_path / "list").write_text(write(tmp_path, "hash", "a.example OK\nb.example"))
    assert "line 2" in MatchList([f"{tmp_path}/list"], "domains").watched_files[0].warning


async def test_a_file_that_stays_shorter_applies(tmp_path: Path) -> None:
    tables = Tables(write(tmp_path, "hash", "a old"))
    write(tmp_path, "hash", "")
    assert await tables.lookup("a") is None


async def test_a_shorter_file_that_is_renamed_into_place_applies_at_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(watched_files, "REWRITE_S", 3600)
    name = write(tmp_path, "hash", "a old")
    tables = Tables(name)
    (tmp_path / "next").write_text("")
    (tmp_path / "next").rename(name.removeprefix("hash:"))
    assert await tables.lookup("a") is None


def test_a_pipe_is_refused_as_a_table(tmp_path: Path) -> None:
    os.mkfifo(tmp_path / "table")
    with pytest.raises(ValueError, match="is a pipe"):
        Tables(f"hash:{tmp_path / 'table'}")


@pytest.mark.slow
async def test_garbage_raises_only_value_errors() -> None:
    rng = random.Random(1)
    pieces = [*"/\\[](){}|*+?^$!-:.,= a1ü", "if ", "endif", "[:alpha:]", r"\x{", r"\g", r"\c", "10.0.0.0/8", "${1}"]
    for _ in range(1500):
        kind, text = rng.choice(("regexp", "pcre", "cidr", "inline")), "".join(rng.choices(pieces, k=rng.randrange(7)))
        with contextlib.suppress(ValueError):
            value = await Tables(f"{kind}:{{ {{{rng.choice((text, f'/{text}/ x'))}}} }}").lookup("a1")
            assert value is None or isinstance(value, str)


async def test_a_changed_file_is_read_again_unless_it_has_a_mistake(tmp_path: Path) -> None:
    tables = Tables(write(tmp_path, "regexp", "/a/ old"))
    write(tmp_path, "regexp", "/a/ newer")
    assert await tables.lookup("a") == "newer"
    write(tmp_path, "regexp", "/(/ broken")
    assert await tables.lookup("a") == "newer"
    assert "line 1" in tables.watched_files[0].fault


@pytest.mark.slow
async def test_a_runaway_pattern_fails_and_holds_up_no_other_key(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(regexp, "SLOW_S", 0.1)
    tables = Tables(r"pcre:{ {/^(a|aa)+\1$/ REJECT} } static:OK")
    runaway = asyncio.create_task(tables.lookup("a" * 200 + "!"))
    await asyncio.sleep(0)
    assert await tables.lookup("aa") == "REJECT"
    assert not runaway.done()
    with pytest.raises(LookupFailed, match="the patterns need more than"):
        await runaway


async def test_a_long_key_does_not_wait_for_a_runaway_pattern(monkeypatch: pytest.MonkeyPatch) -> None:
    running, release = threading.Event(), threading.Event()

    def get_each(_: object, keys: list[str], limit_s: float) -> list[str]:
        if keys == ["runaway"]:
            if limit_s == regexp.SLOW_S:
                running.set()
                release.wait(30)
            raise TimeoutError
        return ["OK"]

    monkeypatch.setattr(regexp.RegexpRules, "get_each", get_each)
    tables = Tables("pcre:{ {/a/ x} }")
    runaway = asyncio.create_task(tables.lookup("runaway"))
    await asyncio.to_thread(running.wait, 30)
    try:
        assert await tables.lookup("a" * 5000) == "OK"
    finally:
        release.set()
    with pytest.raises(LookupFailed):
        await runaway


async def test_a_long_key_is_never_matched_on_the_event_loop(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(regexp.RegexpRules, "get_each", lambda *_: [threading.current_thread().name])
    tables = Tables("pcre:{ {/a/ x} }")
    assert [await tables.lookup("a" * length) for length in (4096, 4097)] == ["MainThread", "table_0"]


async def test_a_table_that_fails_is_not_skipped() -> None:
    with pytest.raises(LookupFailed, match="fail:x"):
        await Tables("fail:x static:OK").lookup("a")


async def test_the_parts_of_an_address_are_tried_in_order_and_not_in_patterns() -> None:
    keys, local = (
        ["ann+x@a.example", "ann@a.example", "ann+x", "ann", "@a.example"],
        MatchList(["a.example"], "domains"),
    )
    for at, key in enumerate(keys):
        tables = Tables(["regexp:{{/^ann$/ no}}", *(f"inline:{{{later}=v}}" for later in reversed(keys[at:]))])
        assert await find_address(tables, '"ann+x"@a.example', plus="+", local=local) == Found(key, "v")
    assert await find_address(Tables("inline:{ann=v}"), "ann@b.example", local=local) is None


async def test_the_first_item_of_a_list_that_matches_decides(tmp_path: Path) -> None:
    (tmp_path / "nets").write_text("# ours\n!10.0.0.7, 10.0.0.0/8 # {\n[::1]/128\n")
    networks = MatchList(["!10.9.0.0/16", f"{tmp_path}/nets", "cidr:{{10.0.0.0/7 REJECT}}"], "networks")
    clients = ["10.9.0.1", "10.0.0.7", "10.0.0.8", "::ffff:10.0.0.8", "::1", "11.0.0.1", "12.0.0.1", "local"]
    assert [client for client in clients if await networks.matches(client)] == clients[2:6]


@pytest.mark.parametrize(("subdomains", "matched"), [(False, "a.x s.b.x c.x"), (True, "a.x s.a.x c.x s.c.x")])
async def test_subdomains_match_by_a_dot_or_by_the_setting(subdomains: bool, matched: str) -> None:
    domains = MatchList(["inline:{a.x=1, .b.x=1}", "c.x"], "domains", subdomains=subdomains)
    names = ["a.x", "s.a.x", "sa.x", "b.x", "s.b.x", "c.x", "s.c.x", ""]
    assert [name for name in names if await domains.matches(name)] == matched.split()


def test_a_file_that_names_itself_is_refused(tmp_path: Path) -> None:
    (tmp_path / "list").write_text(f"{tmp_path}/list")
    with pytest.raises(ValueError, match="levels deep"):
        MatchList([f"{tmp_path}/list"], "domains")
