"""Builds a `Reply` from the lines that a server has sent, or that a person has written down."""

import re
from collections.abc import Sequence

from smtp_edge.reply import TEXT_MAX, Reply, clean_text

_STATUS = re.compile(r"([245])\.(\d{1,3})\.(\d{1,3})(?: |$)")
_LINE = re.compile(r"([45][0-9][0-9])(?:[ -]|$)(.*)")


def build_reply(lines: Sequence[tuple[int, str]], text_max: int = TEXT_MAX) -> Reply:
    """Build a reply from its lines, taking the enhanced status from the front of each (RFC 2034 section 4)."""
    code = lines[-1][0]
    status = ""
    texts: list[str] = []
    for _, line in lines:
        text = clean_text(line)
        match = _STATUS.match(text)
        if match is not None and match[1] == str(code)[0]:
            status = match.group().strip()
            text = text[match.end() :]
        texts.append(text)
    return Reply(code, "\n".join(texts)[:text_max], status)


def parse_refusal(text: str) -> Reply:
    """Parse a negative reply that a person has written down, on one line or several. Raises ValueError."""
    lines = [line.strip() for line in text.strip().splitlines()]
    first = _LINE.match(lines[0]) if lines else None
    if first is None:
        raise ValueError(f"a refusal begins with a code from 400 to 599, as in '550 5.7.1 text', not {text[:40]!r}")
    code = first[1]
    # A reply that was copied from a log may have all its lines in one, each with the code and an enhanced status.
    texts = re.split(rf"(?:^|\n){code}(?:[ -]|(?=\n)|$)| {code}[ -](?=[45]\.\d)", "\n".join(lines))[1:]
    return build_reply([(int(code), line.replace("\n", " ")) for line in texts])
