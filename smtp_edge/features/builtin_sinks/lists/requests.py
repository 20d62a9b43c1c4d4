"""Reads the commands in a message to a list's request address. This module does no I/O.

Every line of the text that is not empty becomes a command, or a fault that the answer quotes. An attachment that is not
read is a fault too. The subject counts if it begins with a command.

`add` and `remove` take addresses as mail programs and spreadsheets copy them:

    add ann@example.org, "Doe, Bob" <bob@example.org>; Cy <mailto:cy@example.org>
    add
    Dee<TAB>dee@example.org
    Eve <eve@example.org>
"""

import email.message
import re
import unicodedata
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from smtp_edge.base.smtp.address import parse_mailbox
from smtp_edge.base.smtp.mime.bounded_parser import parse_message
from smtp_edge.base.smtp.mime.charsets import decode_charset
from smtp_edge.base.smtp.mime.transfer_encoding import decode_part
from smtp_edge.features.builtin_sinks.lists.addresses import Role
from smtp_edge.features.builtin_sinks.lists.posts import SUBJECT_MAX
from smtp_edge.sinks.message.preview import strip_markup

READ_BYTES_MAX = 256 * 1024
"""Most bytes that are read of a bounce, or of a message with list commands."""
TEXT_BYTES_MAX = 64 * 1024
"""Most bytes of a message's text that are searched for list commands.

The limit exists because the sender chooses the charset, and some codecs are very slow.
"""
_WORDS = {
    "help": "help", "info": "info", "join": "join", "subscribe": "join", "leave": "leave", "unsubscribe": "leave",
    "confirm": "confirm", "approve": "confirm", "refuse": "confirm", "add": "add", "remove": "remove",
    "members": "members",
}  # fmt: skip
_WITH_ADDRESSES = ("add", "remove")
_LIKE_NAMES = ("help", "info", "members")
"""The commands with which the name in a row may begin, as in `Help Desk <help@example.org>`."""
_OPPOSITE = {
    "add": re.compile(r"(?<![^\s,;])(?:remove|unsubscribe):?\s", re.IGNORECASE),
    "remove": re.compile(r"(?<![^\s,;])(?:add|subscribe):?\s", re.IGNORECASE),
}
"""Matches, for each command with addresses, a word that asks for its opposite."""
_REPLY = re.compile(r"(?:(?!add\b)\w{1,5}\s*:\s*)*", re.IGNORECASE)
_FIRST_WORD = re.compile(r"([A-Za-z]+)(?:[\s:,;]+|$)")
_DECISION = re.compile(r"""["'*]?(approve|refuse)["'*]?(?:[\s.,;:!]|$)""")
_QUOTED = r'"[^"]*+"'
_CELL = re.compile(rf"(?:{_QUOTED}|[^,;\t])++")
_WORD = re.compile(rf"(?:{_QUOTED}|[^\s<>()\[\]])++")
_BRACKETED = re.compile(r"<([^<>]*+)>|\[(mailto:[^\[\]]*+)\]", re.IGNORECASE)
_DOMAIN = re.compile(r"\w\.[a-z]{2,}$")
_QUOTES = str.maketrans("\u201c\u201d\u201e\u2018\u2019", '"""\'\'')
_SOFT_BREAK = re.compile(rf"(?<!--) \r?\n(?![\r\n>]|(?:{'|'.join(_WORDS)})\s)", re.IGNORECASE)
"""Matches a line end that a mail program has added. One before a command follows a blank that was pasted instead."""


@dataclass(frozen=True, slots=True)
class ListCommand:
    """One command that was mailed to a list, such as `join` or `confirm TOKEN`, or a line that is none."""

    word: str
    argument: str = ""
    line: str = ""
    """What an answer quotes if the command is not obeyed."""
    fault: str = ""
    """The keyword of the reason why the line cannot be obeyed. `notices.py` has the texts."""
    decision: str = ""
    """For a reply to a confirmation address, its first word if that is `approve` or `refuse`."""


def read_commands(role: Role, detail: str, content: bytes, subject: str) -> list[ListCommand]:
    """Return the commands in a message to a list's address of `role`. `content` is its first `READ_BYTES_MAX` bytes."""
    match role:
        case Role.JOIN | Role.LEAVE:
            return [ListCommand(role.value)]
        case Role.CONFIRM if detail:
            return [ListCommand("confirm", detail, decision=_read_decision(content))]
    in_subject = _parse_subject(subject)
    if role is Role.CONFIRM:
        return in_subject
    parts = _list_parts(content)
    text, is_whole = _read_text(parts, is_begun_only=len(content) >= READ_BYTES_MAX)
    lines = text.splitlines()
    cut = [] if is_whole else [ListCommand("", line=_clean("".join(lines[-1:])), fault="too-long")]
    opened = in_subject[0].word if in_subject and in_subject[0].fault == "empty" else ""
    in_text = [*_parse_lines(lines if is_whole else lines[:-1], opened), *cut, *_list_unread(parts)]
    if opened and any(command.word == opened for command in in_text):
        in_subject = []
    if in_subject and in_subject[0].word == "confirm":  # not all mail programs mark the text that they quote
        in_text = [command for command in in_text if command.word]
    commands = list(dict.fromkeys(in_subject + in_text))
    return commands if any(command.word for command in commands) else [ListCommand("help"), *commands]


def _list_parts(content: bytes) -> list[email.message.Message]:
    return [part for part in parse_message(content).walk() if not part.is_multipart()]


def _read_decision(content: bytes) -> str:
    """Return `approve` or `refuse` if a reply begins with that word, or else an empty string.

    Only the first part is read, because a later one may be the post, whose author chooses its first word.
    """
    parts = [part for part in parse_message(content).walk() if part.get_content_maintype() != "multipart"]
    text, _ = _read_text(parts[:1], is_begun_only=False)
    match = _DECISION.match(_clean(text).lower())
    return match[1] if match else ""


def _parse_subject(subject: str) -> list[ListCommand]:
    """Return the commands in a subject, which are none unless it begins with one."""
    line = _REPLY.sub("", subject, count=1)
    commands = [command for command in _parse_lines([line]) if command.word]
    if commands and len(subject) >= SUBJECT_MAX - 1:  # it was cut, perhaps within an address
        return [ListCommand(commands[0].word, line=line, fault="long-subject")]
    return commands


def _parse_lines(lines: Iterable[str], opened: str = "") -> list[ListCommand]:
    """Return the commands and faults of all lines.

    `add` or `remove` on a line of its own, or as `opened`, applies to the addresses below it, up to an empty line. With
    an address of its own, it applies only to further rows of a table, so that `remvoe ADDRESS` adds nobody.
    """
    commands: list[ListCommand] = []
    running = opened
    is_block = bool(opened)
    is_waiting = is_block
    bare_index: int | None = None
    for line in map(_clean, lines):
        if not line or line.startswith(">"):
            running = running if is_waiting else ""
            if line.strip("> \t"):
                commands.append(ListCommand("", line=line, fault="quotation"))
            continue
        first = _FIRST_WORD.match(line)
        word = _WORDS.get(first[1].lower(), "") if first else ""
        if running and word in ("", *_LIKE_NAMES) and _is_row(line, is_block=is_block):
            if bare_index is not None:
                del commands[bare_index]  # the command without an address, which now has some
            commands += _parse_command(running, line, line)
            is_waiting = False
            bare_index = None
        elif first and word:
            rest = line[first.end() :]
            running = word if word in _WITH_ADDRESSES else ""
            is_waiting = bool(running) and not rest
            is_block = is_waiting or line.endswith((",", ";"))
            bare_index = len(commands) if is_waiting else None
            commands += _parse_command(word, rest, line)
        else:
            commands.append(ListCommand("", line=line, fault="no-command"))
            is_waiting = False
    return commands


def _is_row(line: str, *, is_block: bool) -> bool:
    """Return True if a line has further addresses for the command above it."""
    if "@" not in line:
        return False
    return is_block or "\t" in line or all("@" in word for word in line.split())


def _parse_command(word: str, rest: str, line: str) -> list[ListCommand]:
    """Return the commands of a line that has `rest` after its first word: one for each address, or else one."""
    if word not in _WITH_ADDRESSES:
        is_complete = len(rest.split()) == (1 if word == "confirm" else 0)
        return [ListCommand(word, rest, line) if is_complete else ListCommand("", line=line, fault="no-command")]
    if _OPPOSITE[word].search(rest):
        return [ListCommand(word, line=line, fault="two-commands")]
    commands = [ListCommand(word, address, f"{word} {address}") for address in parse_addresses(rest)]
    return commands or [ListCommand(word, line=line, fault="no-address" if rest else "empty")]


def parse_addresses(text: str) -> list[str]:
    """Return the addresses in a line, without names. Return none at all if one of them is damaged or in doubt."""
    try:
        addresses = [address for cell in _CELL.findall(text) for address in _parse_cell(cell.strip())]
    except ValueError:
        return []
    return list(dict.fromkeys(addresses))


def _parse_cell(cell: str) -> list[str]:
    """Return the addresses in one entry of a list, or in one cell of a table. Raises ValueError."""
    if re.fullmatch(_QUOTED, cell):
        return [address for inner in _CELL.findall(cell[1:-1]) for address in _parse_cell(inner.strip())]
    bracketed = [_parse_address(angled or square) for angled, square in _BRACKETED.findall(cell)]
    words = _WORD.findall(_BRACKETED.sub(" ", cell))
    if bracketed:
        words = [word for word in words if not word.endswith('"')]  # a quoted name may look like an address
    bare = [_parse_address(word) for word in words if "@" in word]
    others = set(map(str.lower, bare)) - set(map(str.lower, bracketed))
    if bracketed and others:
        raise ValueError("an address beside one in brackets may be a name, or a further member")
    names = [word for word in words if "@" not in word]
    if not bracketed and any(map(_DOMAIN.search, names)):
        raise ValueError("a word looks like an address without its @")
    return bracketed or bare


def _parse_address(word: str) -> str:
    """Return an address without the punctuation around it. Raises ValueError."""
    word = word.strip().removesuffix(".")
    if len(word) > 1 and word[0] == word[-1] and word[0] in "'\"":
        word = word[1:-1]
    address = parse_mailbox(re.sub(r"(?i)^mailto:", "", word))
    if "@" not in address:
        raise ValueError("the address has no domain")
    return address


def _clean(line: str) -> str:
    """Return a line with plain blanks and quotation marks, and without the invisible characters that copying adds."""
    visible = (character for character in line.translate(_QUOTES) if unicodedata.category(character) != "Cf")
    return "".join(character if character.isprintable() or character == "\t" else " " for character in visible).strip()


def _choose_texts(parts: Sequence[email.message.Message]) -> list[email.message.Message]:
    """Return a message's plain parts, or else its HTML parts."""
    plain = [part for part in parts if part.get_content_type() == "text/plain"]
    return plain or [part for part in parts if part.get_content_type() == "text/html"]


def _list_unread(parts: Sequence[email.message.Message]) -> list[ListCommand]:
    """Return a fault for each attachment, such as a spreadsheet, that is neither read nor a signature."""
    read = _choose_texts(parts)
    attached = [part for part in parts if part.get_content_disposition() == "attachment" and part not in read]
    kinds = [_clean(part.get_content_type()) for part in attached]
    return [ListCommand("", line=kind, fault="attachment") for kind in kinds if not kind.endswith("-signature")]


def _read_text(parts: Sequence[email.message.Message], *, is_begun_only: bool) -> tuple[str, bool]:
    """Return the text of a message, and whether that is all of it. With `is_begun_only`, the last part may be cut."""
    chosen = _choose_texts(parts)
    texts = []
    left_bytes = TEXT_BYTES_MAX
    for part in chosen:
        payload = decode_part(part)
        texts.append(_decode(part, payload[:left_bytes]))
        left_bytes -= len(payload)
        if left_bytes < 0:
            break
    ends_in_text = not chosen or chosen[-1] is parts[-1]
    is_cut = left_bytes < 0 or (is_begun_only and ends_in_text)
    return "\n".join(texts), not is_cut


def _decode(part: email.message.Message, payload: bytes) -> str:
    """Return the lines of a part as its author has typed them."""
    text = decode_charset(payload, part.get_content_charset(""))
    if part.get_content_type() == "text/html":
        return strip_markup(text)
    if str(part.get_param("format", "")).lower() == "flowed":  # RFC 3676
        keeps_blank = str(part.get_param("delsp", "")).lower() != "yes"
        return _SOFT_BREAK.sub(" " if keeps_blank else "", text)
    return text
