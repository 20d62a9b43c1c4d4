r"""Translates POSIX and PCRE patterns into the syntax of the `regex` library.

The dialects look alike, but give other meanings to the same text:

    text      POSIX, as in the GNU C library       PCRE                       `regex`
    [\.]      a backslash or a dot                 a dot                      a dot
    \d        the letter d                         a digit                    a digit
    a+?       (a+)?                                as few as possible         as few as possible
    \Z        the letter Z                         the end, or a last LF      the end
    a{e}      an error                             that text                  `a` with any number of typing errors
"""

import re
from collections.abc import Iterator

_POSIX_TOKEN = re.compile(r"\[\^?+\]?+(?:\[:[a-z]+:\]|\[\..\.\]|\[=.=\]|[^\]])*\]|\\.|.", re.DOTALL)
_BRACKET_ITEM = re.compile(r"(\[:[a-z]+:\])|\[[.=](.)[.=]\]|(.)", re.DOTALL)
_GNU_ESCAPES = {
    "<": r"\b(?=\w)", ">": r"\b(?<=\w)", "`": r"\A", "'": r"\Z", **{sign: f"\\{sign}" for sign in "wWsSbB"},
    **{digit: rf"\g<{digit}>" for digit in "123456789"},
}  # fmt: skip
_INTERVAL = re.compile(r"\{(?:\d+|\d*,\d*)\}")
_PCRE_ESCAPE = r"\\Q.*?(?:\\E|\Z)|\\x\{[0-9a-fA-F]+\}|\\[gk](?:\{\w+\}|<\w+>|\d)|\\[pP]\{[^}]*\}|\\c.|\\."
_PCRE_TOKEN = re.compile(
    rf"\[\^?+\]?+(?:\[:\^?[a-z]+:\]|\\.|[^\]])*\]|{_PCRE_ESCAPE}|\(\?|(?:[*+?]|\{{\d+(?:,\d*)?\}})[?+]?|.", re.DOTALL
)
_PCRE_ESCAPES = {r"\z": r"\Z", r"\Z": r"(?=\n?\Z)", r"\e": r"\x1b", r"\H": r"[^ \t]", r"\N": r"[^\n]", r"\E": ""}


def translate_posix(pattern: str, *, extended: bool, multiline: bool) -> str:
    """Translate an extended or basic POSIX pattern, to be compiled with DOTALL. Raises ValueError."""
    tokens = _POSIX_TOKEN.findall(pattern)
    remaining = iter(tokens if extended else _extend(tokens))
    pieces: list[str] = []
    groups: list[int] = []  # the positions in `pieces` of the open parentheses
    for token in remaining:
        if token in ("*", "+", "?", "{"):
            if token == "{":
                token = _read_interval(remaining)
            lacks_operand = not pieces or pieces[-1] in ("(", "|")
            if lacks_operand or (token[0] == "{" and not _INTERVAL.fullmatch(token)):
                raise ValueError(f"{token[0]} is misplaced; for Perl's syntax, use a table of type pcre:")
            pieces[-1] = f"(?:{pieces[-1]}){token}"
        elif token == "(":
            groups.append(len(pieces))
            pieces.append(token)
        elif token == ")" and groups:
            start = groups.pop()
            pieces[start:] = ["".join(pieces[start:]) + ")"]
        else:
            pieces.append(_translate_atom(token, multiline))
    return "".join(pieces)


def translate_pcre(pattern: str, *, ungreedy: bool, dollar_at_end_only: bool) -> str:
    """Translate a PCRE pattern. What the library does not know stays as it is, and is an error when compiled."""
    pieces = []
    for token in _PCRE_TOKEN.findall(pattern):
        if token[0] == "\\":
            token = _translate_escape(token)
        elif token[0] == "[":
            token = re.sub(_PCRE_ESCAPE, lambda escape: _translate_escape(escape[0]), token)
        elif token == "{":
            token = r"\{"
        elif token == "$" and dollar_at_end_only:
            token = r"\Z"
        elif ungreedy and token[0] in "*+?{" and not token[1:].endswith("+"):
            token = token[:-1] if token[1:].endswith("?") else f"{token}?"
        pieces.append(token)
    return "".join(pieces)


def _read_interval(remaining: Iterator[str]) -> str:
    """Take the tokens after a `{` up to its `}`, or to the end, and return them as one token such as `{2,5}`."""
    interval = "{"
    for token in remaining:
        interval += token
        if interval.endswith("}"):
            break
    return interval


def _extend(tokens: list[str]) -> list[str]:
    """Convert the tokens of a basic POSIX pattern into those of an extended one."""
    result: list[str] = []
    for token, following in zip(tokens, [*tokens[1:], r"\)"], strict=False):
        at_start = not result or result[-1] in ("(", "|")
        if token[-1] in "(){}|+?":
            token = token[-1] if len(token) == 2 else f"\\{token}"
        elif (
            (token == "*" and (at_start or result[-1] == "^"))
            or (token == "^" and not at_start)
            or (token == "$" and following not in (r"\)", r"\|"))
        ):
            token = f"\\{token}"
        result.append(token)
    return result


def _translate_atom(token: str, multiline: bool) -> str:
    """Translate a POSIX token that is neither a repetition nor a group's parenthesis. Raises ValueError."""
    if token in ("[", "\\"):
        raise ValueError(f"{token} is not closed")
    if token[0] == "\\":
        return _GNU_ESCAPES.get(token[1]) or re.escape(token[1])
    if token[0] == "[":
        return _translate_brackets(token, multiline)
    special = {"^": "(?m:^)", "$": "(?m:$)", ".": "[^\n]"} if multiline else {"^": "^", "$": r"\Z", ".": "."}
    return token if token == "|" else special.get(token) or re.escape(token)


def _translate_brackets(token: str, multiline: bool) -> str:
    """Translate a POSIX bracket expression such as `[^a-z[:digit:]]`, in which a backslash is an ordinary character."""
    negated = token[1] == "^"
    inside = ""
    for class_name, named, sign in _BRACKET_ITEM.findall(token[2:-1] if negated else token[1:-1]):
        inside += class_name or ("-" if sign == "-" else re.escape(named or sign))
    if not negated:
        return f"[{inside}]"
    return f"(?:(?!\n)[^{inside}])" if multiline else f"[^{inside}]"


def _translate_escape(escape: str) -> str:
    """Translate a PCRE escape, which begins with a backslash. Raises ValueError for an unsupported back reference."""
    letter = escape[1:2]
    rest = escape[2:]
    if letter == "Q":
        return re.escape(rest.removesuffix(r"\E"))
    if letter == "x" and rest and int(rest[1:-1], 16) < 256:
        return rf"\x{int(rest[1:-1], 16):02x}"
    if letter == "c" and rest:
        return rf"\x{ord(rest.upper()[0]) ^ 64:02x}"
    if letter == "g" and rest.startswith("<"):
        return f"(?{'' if rest[1].isdigit() else '&'}{rest[1:-1]})"
    if letter in ("g", "k"):
        if not rest:  # the library would take the escape for the letter, and the rule would never match
            raise ValueError(f"this form of {escape} is not supported; write the number of the group, as in \\1")
        return rf"\g<{rest.strip('{}<>')}>"
    return _PCRE_ESCAPES.get(escape, escape)
