"""main.cf, master.cf and `$name` are read as Postfix reads them, and garbage raises only `PostfixError`."""

import contextlib
import os
import subprocess
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from smtp_edge.tools.postfix_import.reading.defaults import DEFAULTS
from smtp_edge.tools.postfix_import.reading.machine import Machine, read_copies, read_installation
from smtp_edge.tools.postfix_import.reading.parameters import Parameters
from smtp_edge.tools.postfix_import.reading.syntax import PostfixError, Service, parse_main, parse_master, parse_table
from smtp_edge.tools.postfix_import.report import ImportReport
from tests.conftest import find_command

VALUES = "full = yes\nempty =\nhollow = $empty\nten = 10\ncompatibility_level = 3.10\n"
EXPANSIONS = [
    ("$full ${full} $(full) $$full $unknown.", "yes yes yes $full ."),
    ("${full?a}${empty?b}${full:c}${empty:d}", "ad"),
    ("${hollow?set}", "set"),
    ("${full?{a}:{b}} ${empty ? {a} : {b}}", "a b"),
    ("${full?{a:b}} ${full?a:b} ${empty?{a}:b}", "a:b a:b b"),
    ("${full?${empty:${ten}}}", "10"),
    ("${{$ten} > {9} ? {number} : {text}}", "number"),
    ("${{x$ten} > {x9} ? {number} : {text}}", "text"),
    ("${{$full} == {yes} ? {same}}${{$full} != {yes} : {!}}", "same!"),
    ("${{$compatibility_level} <level {3.6} ? {old} : {new}}", "new"),
]


def read(text: str) -> Parameters:
    return Parameters(Machine(parse_main(text), []), ImportReport())


def test_indented_lines_continue_across_comments_and_the_last_setting_counts() -> None:
    text = "a = 1\nb=x,\n# comment\n\n  # comment\n\ty # stays\na = 2\nc =\n"
    assert parse_main(text) == {"a": "2", "b": "x, y # stays", "c": ""}


def test_an_indented_first_line_is_ignored_as_by_postfix() -> None:
    assert parse_main("# comment\n mynetworks = 0.0.0.0/0\n more\na = 1\n") == {"a": "1"}
    assert parse_table(" 192.0.2.1 OK\na b\n") == {"a": "b"}


def test_comments_may_have_any_encoding(tmp_path: Path) -> None:
    (tmp_path / "main.cf").write_bytes(b"# M\xfcller\r\na = 1\r\n  # \xe4\r\n")
    assert read_copies(tmp_path).main == {"a": "1"}


@pytest.mark.peer("postconf")
def test_a_setting_that_postfix_ignores_after_a_byte_order_mark_is_not_taken_silently(tmp_path: Path) -> None:
    for name, text in (("main.cf", "\ufeffmynetworks = 0.0.0.0/0\n"), ("master.cf", "")):
        (tmp_path / name).write_text(text)
        os.utime(tmp_path / name, (0, 0))  # postconf waits for fresh files to age
    with pytest.raises(PostfixError, match="byte-order mark"):
        read_installation(tmp_path)


def test_a_bad_line_is_named_but_not_quoted() -> None:
    with pytest.raises(PostfixError, match=r"^main.cf, line 2: expected `name = value`$"):
        parse_main("a = 1\nsecret password\n")


def test_master_has_options_in_each_spelling_up_to_the_first_argument() -> None:
    text = "587 inet n - y - 7 smtpd -v -o a=1 -ob=2\n -o { c = x, y }\nuucp unix - n n - - pipe argv=uux -o d=1\n"
    assert parse_master(text) == [
        Service("587", "inet", "smtpd", {"a": "1", "b": "2", "c": "x, y"}, 7, is_chrooted=True),
        Service("uucp", "unix", "pipe", {}),
    ]


def test_the_first_entry_of_a_table_counts() -> None:
    assert parse_table("Ann@Example.org one\n two\nann@example.org three\nalone\n") == {"ann@example.org": "one two"}


@pytest.mark.parametrize(("written", "expected"), EXPANSIONS)
def test_expansion(written: str, expected: str) -> None:
    assert read(f"{VALUES}x = {written}")["x"] == expected


@pytest.mark.parametrize("text", ["x = $y\ny = $x", "x = ${y", "x = $ ", "x = ${{1} ? {a}}", "x = ${y!}"])
def test_a_bad_expansion_names_its_parameter(text: str) -> None:
    with pytest.raises(PostfixError, match=r"^x "):
        read(text)["x"]


def test_references_that_double_at_each_step_are_refused() -> None:
    with pytest.raises(PostfixError, match="expands to more than"):
        read("".join(f"a{n} = $a{n + 1}$a{n + 1}\n" for n in range(60)))["a0"]


def test_an_option_also_changes_the_parameters_that_refer_to_it() -> None:
    main = read("a = 1\nb = <$a>")
    assert (main["b"], main.of(Service("x", "inet", "smtpd", {"a": "2"}))["b"]) == ("<1>", "<2>")


@pytest.mark.parametrize(("level", "domains", "appends"), [(0, "a.test", "yes"), (1, "a.test", "no"), (2, "", "no")])
def test_defaults_follow_the_compatibility_level(level: int, domains: str, appends: str) -> None:
    main = read(f"compatibility_level = {level}\nmydestination = a.test")
    assert (main["relay_domains"], main["append_dot_mydomain"]) == (domains, appends)


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_files_from_windows_give_the_same_values(tmp_path: Path, encoding: str) -> None:
    (tmp_path / "main.cf").write_bytes("a = 1,  \r\n  2\r\n".encode(encoding))
    assert read_copies(tmp_path).main == {"a": "1, 2"}


@pytest.mark.parametrize(("main", "copy"), [("main.cf", "aliases"), ("etc/postfix/main.cf", "etc/aliases")])
def test_copies_are_found_beside_main_or_in_a_tree_but_never_in_etc(tmp_path: Path, main: str, copy: str) -> None:
    (tmp_path / main).parent.mkdir(parents=True, exist_ok=True)
    for name in (main, copy):
        (tmp_path / name).write_text("")
    machine = read_copies(tmp_path)
    assert (machine.locate("/etc/aliases"), machine.locate("/etc/passwd")) == (str(tmp_path / copy), None)


@pytest.mark.slow
@settings(max_examples=150)
@given(st.lists(st.sampled_from([*"${}()?:=<!\n #,", "a", "x", "1", "level", "x = ", "-o"]), max_size=25).map("".join))
def test_garbage_raises_only_our_error(text: str) -> None:
    for attempt in (lambda: read(f"a = 1\nx = {text}")["x"], lambda: parse_master(f"a b c d e f g h {text}")):
        with contextlib.suppress(PostfixError):
            attempt()


@pytest.mark.peer("postconf")
def test_postconf_agrees_about_expansions_and_defaults(tmp_path: Path) -> None:
    lines = [f"x{number} = {written}\n" for number, (written, _) in enumerate(EXPANSIONS)]
    names = [line.split()[0] for line in lines]
    classes = f"smtpd_restriction_classes = {' '.join(names)}\n"  # postconf shows only parameters that are in use
    (tmp_path / "main.cf").write_text(VALUES + classes + "unused = 1\n" + "".join(lines))
    (tmp_path / "master.cf").write_text("")
    os.utime(tmp_path / "main.cf", (0, 0))  # postconf waits for a fresh file to age
    command = [find_command("postconf") or "", "-c", str(tmp_path), "-xh", *names]
    theirs = subprocess.run(command, capture_output=True, text=True, check=True).stdout.splitlines()
    assert theirs == [expected for _, expected in EXPANSIONS]

    machine = read_installation(tmp_path)
    assert machine.main["unused"] == "1"
    for level in ("0", "1", "2", "3.6"):
        main = {"compatibility_level": level, "myhostname": "a.example.org", "mydomain": "example.org"}
        main |= {"mynetworks": "127.0.0.1", "config_directory": "/etc/postfix"}
        ours, postfix = (
            Parameters(Machine(main, [], defaults), ImportReport()) for defaults in (DEFAULTS, machine.defaults)
        )
        assert {name: ours.words(name) for name in DEFAULTS} == {name: postfix.words(name) for name in DEFAULTS}
