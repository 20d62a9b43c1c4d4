"""The commands in a request to a list, as people type and paste them."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from smtp_edge.base.smtp.address import parse_mailbox
from smtp_edge.features.builtin_sinks.lists.addresses import Role
from smtp_edge.features.builtin_sinks.lists.requests import ListCommand, read_commands

A = "a@x.test"
B = "o'b@x.test"


def read(text: str, subject: str = "", kind: str = "text/plain") -> list[ListCommand]:
    return read_commands(Role.REQUEST, "", f"Content-Type: {kind}; charset=utf-8\r\n\r\n{text}".encode(), subject)


def summarise(commands: list[ListCommand]) -> list[str]:
    return [command.fault or command.argument or command.word for command in commands]


@pytest.mark.parametrize(
    "text",
    [
        f"add {A} {B}",
        f'ADD: "Doe, Ann" <{A}>; Doe, Bob <{B}>;',
        f"add {A}<mailto:{A}>, Bob [mailto:{B}]",
        f"add '{A}' <{A}>, \u201c{B}\u201d",
        f'add "old@x.test" <{A}>, Bob ({B})',
        f"\ufeffadd\u00a0\u202a{A}\u202c,\r\nBob <{B}>",
        f"add\tAnn\t{A}\r\nBob\t{B}\t1970",
        f"add {A}\r\n{B}.",
        f'add\r\n\r\n"Ann","{A}"\r\n"Bob <{B}>"',
        f"add\r\nInfo;{A}\r\nHelp Desk <{B}>",
    ],
)
def test_addresses_are_read_as_they_are_copied(text: str) -> None:
    assert summarise(read(text)) == [A, B]


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        (f"add {A}, b.x.test", ["no-address"]),
        (f"add {A} Bob <{B}>", ["no-address"]),
        (f"add {A}\nremvoe {B}", [A, "no-command"]),
        (f"add\n{A}\n\nOwner <{B}>", [A, "no-command"]),
        (f"add\nName\tAddress\nAnn\t{A}", ["no-command", A]),
        (f"add\n{A}\nunsubscribe {B}", [A, "no-command"]),
        (f"add {A} and remove {B}", ["two-commands"]),
        (f"remove {A}; Add {B}", ["two-commands"]),
        (f"add\n{A}\nplease remove {B}", [A, "two-commands"]),
        ("add remove@x.test", ["remove@x.test"]),
        (f"add {A}\n> add {B}\n>", [A, "quotation"]),
        (f"add\n> {A}", ["empty", "quotation"]),
        (f"unsubscribe {A}", ["help", "no-command"]),
    ],
)
def test_a_doubtful_line_is_not_obeyed(text: str, expected: list[str]) -> None:
    assert summarise(read(text)) == expected


def test_the_subject_and_the_text_both_count() -> None:
    assert summarise(read(f"add {B}", f"Re: add: {A}")) == [A, B]
    assert summarise(read(f"{A}\n{B}", "Add")) == [A, B]
    assert summarise(read("", f"add {A}, ".ljust(200, "x"))) == ["long-subject"]


def test_a_confirmation_ignores_the_text_that_it_quotes() -> None:
    assert summarise(read(f"Yes.\n> add {A}", "Re: confirm token")) == ["token"]


@pytest.mark.parametrize(
    ("kind", "expected"),
    [("text/csv", [A, "attachment"]), ("application/pkcs7-signature", [A]), ("text/plain", [A, B])],
)
def test_an_attachment_that_is_not_read_is_named(kind: str, expected: list[str]) -> None:
    parts = f"--b\n\nadd {A}\n--b\nContent-Type: {kind}\nContent-Disposition: attachment\n\nadd {B}\n--b--\n"
    assert summarise(read(parts, kind="multipart/mixed; boundary=b")) == expected


def test_html_and_flowed_text_are_read_as_typed() -> None:
    page = f"<head><style>p {{}}</style></head><body><p>add Ann\n&lt;<a href=x>{A}</a>&gt;<br>add&nbsp;{B}</p>"
    assert summarise(read(page, kind="text/html")) == [A, B]
    assert summarise(read(f"add Ann \r\n<{A}>\r\nadd {B}", kind="text/plain; format=flowed")) == [A, B]
    assert summarise(read(f"add {A} \r\nadd {B}", kind="text/plain; format=flowed")) == [A, B]


def test_a_text_that_is_cut_adds_no_half_address_and_says_so() -> None:
    *whole, last = read("".join(f"add member{number}@example.test\r\n" for number in range(4000)))
    assert all(command.argument.endswith("@example.test") for command in whole)
    assert last.fault == "too-long"
    assert f"add member{len(whole)}@example.test".startswith(last.line)


@given(st.lists(st.sampled_from(["add ", "remove", A, "Ann", "mailto:", *"\n\t ,;:<>()[]\"'@.\\\u00e4"])).map("".join))
def test_any_text_gives_valid_addresses_and_a_result_for_its_lines(text: str) -> None:
    commands = read(text)
    assert commands
    for command in commands:
        if command.word in ("add", "remove") and not command.fault:
            assert "@" in parse_mailbox(command.argument)
