"""Reads the address in MAIL or RCPT as old devices write it, and as Postfix reads it without `strict_rfc821_envelopes`.

    argument = path [" " parameters]            the path ends at the first blank outside of brackets and quotes
    path     = [name] "<" path ">" / name ":" path ";" / [route ":"] words
    words    = atoms and quoted strings, with blanks only beside "." and "@"

Comments are ignored, and so are commas, semicolons and a stray ">" at the end. A path that could be two addresses is
refused. The address is only rewritten here: `parse_mailbox` then checks it like any other.
"""

import re

from smtp_edge.base.smtp.address import SyntaxFault, quote_local
from smtp_edge.base.smtp.address_list import find_comment_end

UNUSABLE = "\ufffd"
"""Stands for bytes that are not text. A name may have them, but an address may not."""
_QUOTED = r'"(?:[^"\\]|\\.)*+"'
_TOKEN = re.compile(r'"(?:[^"\\]|\\.)*+"?|\\.|.')
"""Matches a quoted string, an escaped character or any other. A quote that is never closed takes the rest."""
_NAME = rf'(?:{_QUOTED}|\\.|[^"<>,;\\])*'
_WRAPPED = re.compile(rf'{_NAME}<(.*)>[ ,;]*|[^"<>,;:@]*+:(.*);|@[^":]*+:(.*)')
NESTING_MAX = 8
"""Most pairs of brackets, groups and routes around an address."""
_WORD = re.compile(rf'{_QUOTED}|\[[^\[\]\\]*+\]|(?:\\.|[^ "<>,;.@\\])++')
_UNQUOTE = re.compile(r'\\(.)|"')


def read_loose_path(argument: str) -> tuple[str, str]:
    """Split what follows `FROM:` or `TO:` into the address and the parameters. Raises SyntaxFault."""
    path, parameters = _split(argument)
    path = _remove_comments(path)
    for _ in range(NESTING_MAX):
        path = path.strip(" ")
        wrapped = _WRAPPED.fullmatch(path)
        path = wrapped[wrapped.lastindex or 0] if wrapped else path.strip(",;").removesuffix(">")
    shape = _WORD.sub("w", path)  # such as `w.w@w.w`; two words in a row could be two addresses
    if UNUSABLE in path or re.search("[^w .@]|w *w", shape):
        raise SyntaxFault("bad address syntax", "5.1.3")
    written = "".join(token for token in _TOKEN.findall(path) if token != " ")
    local, at, domain = _UNQUOTE.sub(r"\1", written).rpartition("@")
    if re.fullmatch(rf"{_QUOTED}@[^\"\\]*", written):  # quotes stay where the strict grammar allows them
        return written, parameters
    address = f"{quote_local(local)}@{domain}" if at else quote_local(domain)
    return address, parameters


def _split(argument: str) -> tuple[str, str]:
    """Return the path without its outer brackets, and the parameters."""
    depth = 0
    end = 0
    for token in _TOKEN.findall(argument):
        if token == " " and depth <= 0:
            break
        if token == "<":
            depth += 1
        elif token == ">":
            depth -= 1
        end += len(token)
    path = argument[:end]
    if path.startswith("<") and path.endswith(">"):
        path = path[1:-1]
    return path, argument[end:]


def _remove_comments(path: str) -> str:
    """Put a blank in place of each comment. One that is never closed takes the rest."""
    pieces = []
    at = 0
    while token := _TOKEN.match(path, at):
        pieces.append(" " if token[0] == "(" else token[0])
        at = find_comment_end(path, at) if token[0] == "(" else token.end()
    return "".join(pieces)
