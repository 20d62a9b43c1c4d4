"""The example file, `deploy/node.example.toml`, which has every key and can be loaded as it is."""

import re
import textwrap

from smtp_edge.config.diff import RESTART
from tests.manual.markdown import ROOT, WIDTH, format_default
from tests.manual.sections import DescribedSection, Key, describe_bounds, list_choices, list_sections

EXAMPLE = ROOT / "deploy" / "node.example.toml"
INTRODUCTION = """\
Reference of every key of a smtpmesh node: unit, bounds and trade-offs. Keys that end in _s are in seconds.
Values are the defaults, unless a comment says "example".
`smtpmesh init` writes a short file that works, and `smtpmesh check-config` reports all errors.
Paths are relative to the folder of this file. Passwords and keys are in files of their own, which this file names.
`smtpmesh reload` (or SIGHUP) makes a node read this file again. Certificates, users and passwords need no reload.
Keys that need a restart: {restart}.
A first line include = "cluster.toml" adds a file that all nodes share. The values in this file override those in it.
`python3 deploy/run.py reference` generates this file from smtp_edge/config. Change the descriptions there.
"""
ACTIVE_LISTS = ("listener", "smart_host", "route")
"""The sections in double brackets that a working node needs. The others are commented out."""
ACTIVE_EXAMPLES = ("smart_host.host",)
"""The optional keys whose examples these sections need. The other optional keys with an example are commented out."""
COMMENT_COLUMN = 36
OVERHANG_MAX = 6
"""By how many characters a line may push its comment to the right. After a longer one, the comment begins below."""
_UNBROKEN = re.compile(r'`[^`]+`|"[^"]*"')
_SENTENCE_END = re.compile(r"(?<=\.) ")


def render() -> str:
    """Return the file."""
    restart = ", ".join(name if "." in name else f"{name}.*" for name in RESTART)
    paragraphs = INTRODUCTION.format(restart=restart).splitlines()
    lines = [f"# {line}" for paragraph in paragraphs for line in wrap_comment(paragraph, WIDTH - len("# "))]
    for section in list_sections():
        lines += ["", *format_section(section)]
    return "\n".join(lines) + "\n"


def format_section(section: DescribedSection) -> list[str]:
    """Return the lines of a section."""
    is_active = not (section.is_list or section.is_optional) or section.name in ACTIVE_LISTS
    lines = format_statement(section.heading, section.description, is_active=is_active)
    for key in section.keys:
        statement = f"{key.name} = {key.example or format_default(key.default)}"
        lines += format_statement(statement, build_comment(key), is_active=is_active and may_be_active(key))
    return lines


def may_be_active(key: Key) -> bool:
    """Return True if a key is needed, or if the value that is shown for it changes nothing."""
    if key.is_required or key.full_name in ACTIVE_EXAMPLES:
        return True
    return not key.example and not key.is_absent_by_default


def build_comment(key: Key) -> str:
    """Return the description of a key, after the facts that its field gives."""
    shows_default = not key.example or (not key.is_required and key.example == format_default(key.default))
    facts = [
        "" if shows_default else "example",
        " | ".join(list_choices(key.annotation)),
        describe_bounds(key),
        "divided among workers" if key.is_divided_among_workers else "",
    ]
    said = "; ".join(filter(None, facts))
    return f"({said}) {key.description}" if said else key.description


def format_statement(statement: str, comment: str, *, is_active: bool) -> list[str]:
    """Return the lines of a heading or an assignment, with its comment in a column on the right."""
    start = statement if is_active else f"# {statement}"
    start = f"{start} ".ljust(COMMENT_COLUMN)
    overhang = len(start) - COMMENT_COLUMN
    width = WIDTH - COMMENT_COLUMN - len("# ")
    indent = " " * COMMENT_COLUMN
    if overhang > OVERHANG_MAX:
        return [start.rstrip(), *(f"{indent}# {line}" for line in wrap_comment(comment, width))]
    first, *further = wrap_comment(comment, width - overhang)
    return [f"{start}# {first}", *(f"{indent}# {line}" for line in further)]


def wrap_comment(text: str, width: int) -> list[str]:
    """Wrap a text without breaking code or a value in quotes. A sentence that does not fit begins a new line."""
    text = _UNBROKEN.sub(lambda unbroken: unbroken[0].replace(" ", "\0"), text)
    lines: list[str] = []
    for sentence in _SENTENCE_END.split(text):
        if lines and len(f"{lines[-1]} {sentence}") <= width:
            lines[-1] += f" {sentence}"
        else:
            lines += textwrap.wrap(sentence, width, break_long_words=False, break_on_hyphens=False)
    return [line.replace("\0", " ") for line in lines]
