"""Aliases: which entry counts, what a file may not say, and that reports stay about what the sender wrote."""

import os
import subprocess
from pathlib import Path
from types import SimpleNamespace

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from smtp_edge.config.files.tables import TableError
from smtp_edge.envelope import Notify, Recipient
from smtp_edge.features.builtin_sinks.aliases import sink as aliases
from smtp_edge.features.builtin_sinks.aliases.file import parse_entries
from smtp_edge.features.builtin_sinks.aliases.sink import AliasError, Aliases, AliasTable
from tests.conftest import find_command
from tests.unit.smtp_edge.features.builtin_sinks.lists.expanding import World

MAIL = b"Subject: x\r\n\r\nhello\r\n"
WORKING = """\
# people
sales:          ann, bob@b.test,
                carol
"quoted":       ann
Ann@a.test:     Ann@a.test, archive@b.test
@c.test:        all@b.test
exact@c.test:   exact
boss@a.test:    sales
"""


def write(folder: Path, text: str) -> str:
    path = folder / "aliases"
    path.write_text(text)
    return str(path)


@pytest.mark.parametrize(
    ("address", "targets"),
    [
        ("sales@a.test", ("ann@a.test", "bob@b.test", "carol@a.test")),
        ("SALES@A.test", ("ann@A.test", "bob@b.test", "carol@A.test")),
        ("sales@b.test", None),
        ("quoted@a.test", ("ann@a.test",)),
        ("sales+today@a.test", ("ann@a.test", "bob@b.test", "carol@a.test")),
        ("anybody@c.test", ("all@b.test",)),
        ("exact@c.test", ("exact@c.test",)),
        ("exact+detail@c.test", ("exact@c.test",)),
        ("nobody@a.test", None),
        ("postmaster", None),
    ],
)
def test_the_most_exact_entry_counts(address: str, targets: tuple[str, ...] | None) -> None:
    assert AliasTable(WORKING, ["a.test"], "+").lookup(address) == targets


def test_without_plus_a_detail_is_part_of_the_name() -> None:
    assert AliasTable(WORKING, ["a.test"]).lookup("sales+today@a.test") is None


def test_a_star_is_every_address_but_its_own_targets() -> None:
    table = AliasTable("*: qa@example.org, dev@example.org\nboss@example.org: boss@example.org\n", ["example.org"])
    both = ("qa@example.org", "dev@example.org")
    assert table.resolve("customer@example.net") == both
    assert table.resolve("anyone@example.org") == both
    assert table.resolve("qa@example.org") is None
    assert table.resolve("boss@example.org") == ("boss@example.org",)
    with pytest.raises(AliasError, match="line 1: the targets of \\* need a domain"):
        AliasTable("*: qa\n", ["example.org"])


def test_aliases_of_aliases_are_followed_and_nobody_is_named_twice() -> None:
    table = AliasTable("a: b, c\nb: d, e\nc: d, e, f@f.test\n", ["a.test"])
    assert table.resolve("a@a.test") == ("d@a.test", "e@a.test", "f@f.test")


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("a: b\nsales: |/bin/true\n", "line 2: .* is a program"),
        ('sales: "|/bin/true -x"\n', "line 1: .* is a program"),
        ("\n\nsales: ann, /var/mail/x\n", "line 3: .* is a file"),
        ("sales: :include:/etc/x\n", "line 1: .* is a list in a file"),
        ("sales ann\n", "line 1: expected"),
        ("sales:\n", "line 1: sales has no targets"),
        ("sales: ann bob\n", "line 1: 'ann bob' is not an address"),
        ("sales: ann@@b\n", "line 1: 'ann@@b' is not an address"),
        ("@: ann\n", "line 1: '@' is neither"),
        ("  ann\n", "line 1: it is indented, but there is no entry to continue"),
        ("sales: ann,\n  # so\n  bob # no\n", "line 1: 'bob # no' is not an address"),
        ("a: b\nb: c\nc: a\n", "line [123]: .* leads back to itself"),
        ("@a.test: x@b.test\nx@b.test: y@a.test\n", "leads back to itself"),
        ("a: b@a.test\nb+x@a.test: a+y\n", None),
    ],
)
def test_a_mistake_in_an_alias_file_is_reported_with_its_line(tmp_path: Path, text: str, words: str | None) -> None:
    path = write(tmp_path, text)
    if words is None:
        Aliases(path, ["a.test"])
        return
    with pytest.raises(ValueError, match=words):
        Aliases(path, ["a.test"], "+")


def test_settings_that_mean_nothing_are_named(tmp_path: Path) -> None:
    path = write(tmp_path, "a@a.test: b@b.test\n")
    with pytest.raises(ValueError, match="plus must be one character"):
        Aliases(path, plus="ab")
    with pytest.raises(ValueError, match="a has no domain"):
        Aliases(write(tmp_path, "a: b\n"))
    with pytest.raises(OSError, match="No such file"):
        Aliases(str(tmp_path / "none"))


POSTFIX = r"""
root:           \root, ann@x.test
team:           Ann Smith <ann@x.test>, "Smith, Bob" <bob@x.test>, (Carl) carl@x.test
"John Smith":   js, "ann \"x\" smith"@x.test
"a:b":          <@relay.test:ann@x.test>,
                <bob>,
# comment
                (all, of (them)) carl
twice:          one
TWICE:          two
"""


def test_files_are_read_as_postalias_reads_them(tmp_path: Path) -> None:
    table = AliasTable(POSTFIX, ["a.test"])
    assert [table.lookup(f"{name}@a.test") for name in ("root", "team", '"john smith"', '"a:b"', "twice")] == [
        ("root@a.test", "ann@x.test"),
        ("ann@x.test", "bob@x.test", "carl@x.test"),
        ("js@a.test", '"ann \\"x\\" smith"@x.test'),
        ("ann@x.test", "bob@a.test", "carl@a.test"),
        ("one@a.test",),
    ]
    assert table.resolve("root@a.test") == ("root@a.test", "ann@x.test")
    assert [(entry.line, entry.name) for entry in table.repeated] == [(10, "twice")]


@given(st.text(alphabet='ab:,<>"\\()@ \n#|/.', max_size=40))
def test_any_text_is_a_table_or_a_table_error(text: str) -> None:
    try:
        AliasTable(text, ["x.test"])
    except TableError:
        pass


@pytest.mark.peer("postalias")
def test_postalias_finds_the_same_names(tmp_path: Path) -> None:
    postalias = find_command("postalias")
    assert postalias is not None
    (tmp_path / "main.cf").touch()
    base = f"hash:{write(tmp_path, POSTFIX)}"
    subprocess.run([postalias, "-c", tmp_path, base], check=True, capture_output=True)
    shown = subprocess.run([postalias, "-c", tmp_path, "-s", base], check=True, capture_output=True, text=True).stdout
    names = {line.partition(":\t")[0] for line in shown.splitlines()} - {"@", "YP_LAST_MODIFIED", "YP_MASTER_NAME"}
    assert names == {entry.name for entry in parse_entries(POSTFIX)}


names = st.sampled_from([f"{name}@{domain}" for name in "abcd" for domain in ("x.test", "y.test")] + ["@x.test"])
targets = st.lists(names.filter(lambda name: not name.startswith("@")), min_size=1, max_size=3)


@pytest.mark.slow
@given(st.dictionaries(names, targets, max_size=8))
@example({"@x.test": ["a@x.test", "b@x.test"]})
def test_a_file_is_refused_or_every_address_comes_to_an_end(entries: dict[str, list[str]]) -> None:
    text = "".join(f"{name}: {', '.join(found)}\n" for name, found in entries.items())
    try:
        table = AliasTable(text)
    except AliasError:
        assert len(entries) > 1 or "@x.test" in entries
        return
    for name in entries:
        ends = table.resolve(name if name[0] != "@" else f"z{name}") or ()
        assert ends
        for end in ends:
            onward = table.lookup(end)
            assert onward is None or end in onward


async def test_dsn_parameters_go_on_and_reports_are_about_what_the_sender_wrote(tmp_path: Path) -> None:
    world = World([Aliases(write(tmp_path, WORKING), ["a.test"])])
    asked = Notify.SUCCESS | Notify.FAILURE
    await world.send(MAIL, "sue@x.test", Recipient("any=one@c.test", notify=asked))
    await world.send(MAIL, "sue@x.test", Recipient("other@c.test", "rfc822;first@x.test", Notify.NEVER))
    assert [(arrival.sender, arrival.recipient) for arrival in world.arrivals] == [
        ("sue@x.test", Recipient("all@b.test", "rfc822;any+3Done@c.test", asked)),
        ("sue@x.test", Recipient("all@b.test", "rfc822;first@x.test", Notify.NEVER)),
    ]
    assert [arrival.content for arrival in world.arrivals] == [MAIL, MAIL]


async def test_postmaster_without_a_domain_is_that_of_the_node(tmp_path: Path) -> None:
    sink = Aliases(write(tmp_path, "postmaster: ann@b.test\n"), ["relay.example.org"])
    sink.node = SimpleNamespace(hostname="relay.example.org")
    await (world := World([sink])).send(MAIL, "sue@x.test", "Postmaster")
    assert [arrival.recipient.address for arrival in world.take()] == ["ann@b.test"]


async def test_an_address_that_keeps_its_own_mail_gets_it_once(tmp_path: Path) -> None:
    world = World([Aliases(write(tmp_path, WORKING), ["a.test"])])
    await world.send(MAIL, "sue@x.test", "boss@a.test")
    found = sorted(arrival.recipient.address for arrival in world.take())
    assert found == ["ann@a.test", "archive@b.test", "bob@b.test", "carol@a.test"]
    await world.send(MAIL, "sue@x.test", "exact@c.test")
    (arrival,) = world.take()
    assert (arrival.recipient.address, arrival.content) == ("exact@c.test", MAIL)


async def test_a_file_that_changed_counts_and_one_that_is_wrong_does_not(tmp_path: Path) -> None:
    path = write(tmp_path, "a@a.test: b@b.test\n")
    world = World([Aliases(path)])
    seen = []
    for number, text in enumerate(("a@a.test: c@c.test\n", "a@a.test: |rm\n", "a@a.test: d@d.test\n")):
        write(tmp_path, text)
        os.utime(path, ns=(number + 1, number + 1))
        await world.send(MAIL, "", "a@a.test")
        seen.append(world.take()[0].recipient.address)
    os.unlink(path)
    await world.send(MAIL, "", "a@a.test")
    assert [*seen, world.take()[0].recipient.address] == ["c@c.test", "c@c.test", "d@d.test", "d@d.test"]


async def test_too_many_targets_are_an_error_and_nobody_is_left_out(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(aliases, "TARGETS_MAX", 3)
    world = World([Aliases(write(tmp_path, "a@a.test: b@a.test, x@x.test\nb@a.test: y@x.test, z@x.test, w@x.test\n"))])
    with pytest.raises(AliasError, match="more than 3"):
        await world.send(MAIL, "", "a@a.test")
