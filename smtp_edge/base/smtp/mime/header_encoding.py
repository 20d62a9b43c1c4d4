"""Rewrites a header field in ASCII and short lines, for servers without SMTPUTF8. The time is linear in its length.

    text beyond ASCII in       becomes
    a name or a comment        encoded words (RFC 2047)
    a domain                   A-labels (RFC 5890)
    a recipient's local part   if allowed, the name of an empty group (RFC 6857)
    a MIME parameter           an extended parameter (RFC 2231)
    an id, a URL or a trace    percent escapes, because encoded words are not allowed there (RFC 2047 section 5)
    any other field            encoded words, also in Content-Location (RFC 2557 section 4.4.1)

Text that is not UTF-8 is read in the charset that the message names, as mail programs do. If it does not fit that
charset, its bytes are labelled `unknown-8bit` (RFC 1428).

The `email` package can do this too, but its parser is recursive and takes quadratic time or more on odd input, and
these fields come from strangers. For the same reason closing quotes and brackets are optional in the patterns below:
a pattern that cannot fail does not backtrack.
"""

import base64
import binascii
import codecs
import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import chain, groupby
from typing import NamedTuple
from urllib.parse import quote

import idna

from smtp_edge.base.smtp.address_list import find_comment_end
from smtp_edge.base.smtp.mime.charsets import decode_strictly, guess_escaped
from smtp_edge.base.smtp.mime.mime_parameters import JoinedValue, group_sections, join_sections, split_sections, unquote
from smtp_edge.base.smtp.mime.transfer_encoding import decode_base64

LINE_BYTES_MAX = 998
"""The longest line that a message may have, without its CRLF (RFC 5322 section 2.1.1)."""
FOLD_AT = 76
"""The longest line that may contain an encoded word (RFC 2047 section 2)."""
WORD_CHARACTERS_MAX = 900
"""The longest word of a header field that is left as it is. A longer one is encoded or cut to fit in a line."""
ENCODED_BYTES_MAX = 39
"""Most bytes of text in one encoded word (RFC 2047), so that it fits on a line with a field name such as Subject."""
SECTION_CHARACTERS_MAX = 40
"""Most characters in each of the numbered sections into which a long MIME parameter is split (RFC 2231)."""
DOMAIN_CHARACTERS_MAX = 255

_ADDRESS_FIELDS = frozenset(
    {"from", "to", "cc", "bcc", "sender", "reply-to", "return-path", "disposition-notification-to", "author"}
    | {"mail-followup-to", "mail-reply-to", "errors-to", "return-receipt-to", "list-id", "keywords"}
)
"""The fields that consist of names and addresses, or have the same syntax."""
_PARAMETER_FIELDS = frozenset({"content-type", "content-disposition"})
_STRUCTURED_FIELDS = frozenset(
    {"message-id", "in-reply-to", "references", "date", "received", "received-spf", "auto-submitted", "mime-version"}
    | {"content-id", "content-language", "content-transfer-encoding", "archived-at"}
    | {"list-help", "list-subscribe", "list-unsubscribe", "list-post", "list-owner", "list-archive"}
    | {"dkim-signature", "authentication-results", "arc-seal", "arc-message-signature", "arc-authentication-results"}
)
"""Other fields that programs parse, and that may have encoded words only in their comments."""
_QUOTED = r'"(?:[^"\\]+|\\.)*"?'
_TOKEN = re.compile(rf'<(?:{_QUOTED}|[^"<>]+)*>?|[,;:]|(?:{_QUOTED}|\[[^][ "(<,;]*\]|\[|[^"(<,;:[]+)+', re.DOTALL)
"""Matches what is not a comment in a structured field: text in angle brackets, a separator, or a run of words."""
_ESCAPED = re.compile(r"\\(.)", re.DOTALL)
_WORD = re.compile(r"([ \t]*)([^ \t]+)")
_WORD_WITH_QUOTES = re.compile(r'([ \t]*)((?<![^ \t])[^ \t"]{0,80}"[^"\\]{0,300}"[^ \t]*|[^ \t]+)')
"""Matches a word like `_WORD`, but keeps a short quoted string together, because some readers do not unfold those."""
_ATOM = re.compile(r"[A-Za-z0-9!#$%&'*+/=?^_`{|}~-]+")
_ENCODED_WORD = re.compile(r"(=\?[\w*-]+\?[bq]\?[^?]*\?=)", re.IGNORECASE | re.ASCII)
_Q_WORD = re.compile(rb"=\?[\w*-]+\?[qQ]\?[^?\s]*\?=")
_EIGHT_BIT = re.compile(rb"[\x80-\xff]")
_SPECIAL = re.compile(r'[][()<>:;@\\,"]')
_NOT_PRINTABLE = re.compile(r"[^\t -~]+")
WHOLE_CHARACTERS_MIN = 3
"""With fewer whole characters, text in a multibyte charset such as GBK may look like cut UTF-8 by chance."""
_CUT_UTF8 = re.compile(r"([^\udc80-\udcff]*+)[\udcc2-\udcf4][\udc80-\udcbf]{0,2}[\0-\x7f]*+")
"""Matches UTF-8 that ends in the first bytes of a character, as surrogate escapes, and perhaps some ASCII."""


class CannotConvert(ValueError):
    """Raised when a message cannot be converted to a form that the receiving server accepts.

    `str()` gives the reason.
    """


class _Word(NamedTuple):
    """A word of a header field, with the blanks before it."""

    blank: str
    text: str
    needs_encoding: bool


def encode_field(name: str, value: bytes, *, charset: str = "", recipients_as_text: bool = False) -> bytes:
    """Return the whole field in ASCII, folded and ending in CRLF. Raises CannotConvert.

    `charset` is assumed for text that is not UTF-8.
    With `recipients_as_text`, a recipient whose address has no form in ASCII is only shown, and gets no replies.
    """
    kind = name.lower().removeprefix("resent-")
    text = _decode_value(kind, value.replace(b"\r\n", b"").strip(), charset)
    if kind in _ADDRESS_FIELDS:
        try:
            text = "".join(_encode_addresses(text, may_be_text=recipients_as_text and kind in ("to", "cc", "bcc")))
        except CannotConvert as error:
            raise CannotConvert(f"in the header field {name}, {guess_escaped(str(error))}") from None
    elif kind in _PARAMETER_FIELDS:
        text = _encode_structured(_encode_parameters(text))
    elif kind in _STRUCTURED_FIELDS:
        text = _encode_structured(text)
    else:
        return _fold(f"{name}: {_encode_text(text, _needs_encoding)}", _WORD)
    return _fold(f"{name}: {_NOT_PRINTABLE.sub('?', text)}", _WORD_WITH_QUOTES)


def convert_address(address: str) -> str:
    """Return the address with its domain in A-labels. Raises CannotConvert if the local part is not ASCII."""
    local, at, domain = address.rpartition("@")
    if not local.isascii():
        raise CannotConvert(f"{address[:DOMAIN_CHARACTERS_MAX]} has no form in ASCII")
    if domain.isascii():
        return address
    refusal = CannotConvert(f"{domain[:DOMAIN_CHARACTERS_MAX]} is not an internationalised domain")
    if len(domain) > DOMAIN_CHARACTERS_MAX:  # Punycode takes quadratic time
        raise refusal
    try:
        return f"{local}{at}{idna.encode(domain, uts46=True).decode()}"
    except ValueError:
        raise refusal from None


def guess_charset(pieces: Iterable[bytes]) -> str:
    """Return `us-ascii`, `utf-8`, or `unknown-8bit` (RFC 1428) for a text that is given in pieces."""
    decoder = codecs.getincrementaldecoder("utf-8")()
    is_ascii = True
    try:
        for piece in pieces:
            is_ascii = is_ascii and piece.isascii()
            decoder.decode(piece)
        decoder.decode(b"", final=True)
    except UnicodeDecodeError:
        return "unknown-8bit"
    return "us-ascii" if is_ascii else "utf-8"


def _decode_value(kind: str, value: bytes, charset: str) -> str:
    """Decode a field as UTF-8, or else in `charset`. Failing both, the bytes that are not UTF-8 become surrogates.

    Ids and URLs keep their bytes, and so does text that names a charset of its own.
    """
    is_text = kind not in _STRUCTURED_FIELDS
    if is_text and kind not in _PARAMETER_FIELDS:
        value = _Q_WORD.sub(lambda word: _EIGHT_BIT.sub(lambda byte: b"=%02X" % byte[0][0], word[0]), value)
    text = value.decode("utf-8", "surrogateescape")
    if not is_text or guess_charset([value]) != "unknown-8bit":
        return text
    sections = split_sections(text) if kind in _PARAMETER_FIELDS else []
    if any(section.suffix.endswith("*") and not section.value.isascii() for section in sections):
        return text
    legacy = text
    with suppress(LookupError, ValueError):
        legacy = decode_strictly(value, charset)
    is_multibyte = legacy != text and len(legacy) < len(value)
    if _is_cut_utf8(text, WHOLE_CHARACTERS_MIN if is_multibyte else 1):
        return value.decode("utf-8", "replace")
    return legacy


def _is_cut_utf8(text: str, whole_count_min: int) -> bool:
    """Return True if the only fault of decoded UTF-8 is one incomplete character, after enough whole ones beyond ASCII.

    Programs shorten a subject by bytes, and may then append some ASCII such as an ellipsis.
    """
    cut = _CUT_UTF8.fullmatch(text)
    return cut is not None and sum(not character.isascii() for character in cut[1]) >= whole_count_min


def _split_tokens(text: str) -> Iterator[str]:
    """Split a structured field into comments, which may be nested, and the matches of `_TOKEN`."""
    start = 0
    while start < len(text):
        match = _TOKEN.match(text, start)
        end = match.end() if match else find_comment_end(text, start)
        yield text[start:end]
        start = end


def _encode_addresses(text: str, *, may_be_text: bool) -> Iterator[str]:
    """Yield the encoded entries of an address list, each with the separator that follows it."""
    entry: list[str] = []
    is_in_group = False
    for token in chain(_split_tokens(text), [""]):
        if token not in (",", ";", ":", ""):
            entry.append(token)
            continue
        try:
            yield "".join(_encode_entry(entry, names_group=token == ":")).strip()
        except CannotConvert:
            if not may_be_text:
                raise
            words = " ".join(encode_words("".join(entry).strip()))
            yield f"({words})" if is_in_group else f"{words} :;"  # groups cannot be nested
        if token:
            yield f"{token} "
        if token != ",":
            is_in_group = token == ":"
        entry = []


def _encode_entry(tokens: Sequence[str], *, names_group: bool) -> Iterator[str]:
    """Encode the tokens of one entry in an address list: a name with its address, a bare address, or a group's name."""
    has_name = names_group or any(token[0] == "<" for token in tokens)
    is_address = not has_name and any("@" in re.sub(_QUOTED, "", token) for token in tokens if token[0] != "(")
    for token in tokens:
        if not _needs_encoding(token):
            yield token
        elif token[0] == "(":
            yield _encode_comment(token)
        elif token[0] == "<":
            yield token if token.isascii() else f"<{convert_address(token.strip('<> '))}>"
        elif is_address:
            yield f" {convert_address(token.strip() if '@' in token else token + '@').removesuffix('@')} "
        else:
            yield f" {_encode_phrase(unquote(token.strip()))} "


def _encode_structured(text: str) -> str:
    """Encode the comments of a structured field as encoded words, and other text beyond ASCII with percent escapes."""
    out: list[str] = []
    for token in _split_tokens(text):
        if token[0] == "<" and out and out[-1][-1] in ">,":
            out.append(" ")  # a place to fold
        if token[0] == "(" and _needs_encoding(token):
            out.append(_encode_comment(token))
        else:
            out.append(_NOT_PRINTABLE.sub(lambda match: quote(match[0], errors="surrogateescape"), token))
    return "".join(out)


def _encode_comment(comment: str) -> str:
    text = _ESCAPED.sub(r"\1", comment[1:].removesuffix(")"))
    return f" ({_encode_phrase(text)})"


def _encode_phrase(text: str) -> str:
    """Encode an unquoted name or comment. Only atoms stay as they are, as other words could be taken for syntax."""
    keeps_atoms = "  " not in text and "\t" not in text  # readers reduce the whitespace between atoms to one space

    def needs_encoding(word: str) -> bool:
        if _is_encoded(word):
            return _SPECIAL.search(word) is not None
        return not (keeps_atoms and _ATOM.fullmatch(word)) or "=?" in word or _needs_encoding(word)

    return _encode_text(text, needs_encoding)


def _encode_text(text: str, needs_encoding: Callable[[str], bool]) -> str:
    """Replace each run of words that need encoding by encoded words (RFC 2047).

    Readers drop the blanks between two encoded words. So if a run is next to a word that is encoded already, the blank
    between them is also encoded as part of the run. And if there is none, one is added that readers do not show.
    """
    words = list(_split_words(text.strip(" \t"), needs_encoding))
    out = []
    end = 0
    for needed, group in groupby(words, lambda word: word.needs_encoding):
        run = list(group)
        start = end
        end += len(run)
        if not needed:
            out += [(word.blank or " ") + word.text for word in run]
            continue
        plain = "".join(word.blank + word.text for word in run)
        before = run[0].blank if start and _is_encoded(words[start - 1].text) else ""
        after = words[end].blank if end < len(words) and _is_encoded(words[end].text) else ""
        out.append((run[0].blank or " ") + " ".join(encode_words(before + plain.lstrip(" \t") + after)))
    return "".join(out).removeprefix(" ")


def _split_words(text: str, needs_encoding: Callable[[str], bool]) -> Iterator[_Word]:
    """Yield the words of a text. One that needs encoding is divided at the encoded words within it, which stay."""
    for blank, word in _WORD.findall(text):
        if not needs_encoding(word):
            yield _Word(blank, word, needs_encoding=False)
            continue
        for number, piece in enumerate(filter(None, _ENCODED_WORD.split(word))):
            yield _Word("" if number else blank, piece, not _is_encoded(piece) or needs_encoding(piece))


def encode_words(text: str) -> Iterator[str]:
    """Yield the whole text as encoded words (RFC 2047)."""
    raw = text.encode("utf-8", "surrogateescape")
    charset = guess_charset([raw])
    start = 0
    while start < len(raw):
        end = start + ENCODED_BYTES_MAX
        while charset == "utf-8" and end < len(raw) and raw[end] & 0xC0 == 0x80:  # never cut a character in two
            end -= 1
        yield f"=?{charset}?b?{base64.b64encode(raw[start:end]).decode()}?="
        start = end


def _encode_parameters(text: str) -> str:
    """Rewrite each MIME parameter that needs encoding as one extended parameter, in place of all its forms."""
    sections = split_sections(text)
    encoded = {
        name: _encode_parameter(name, join_sections(forms))
        for name, forms in group_sections(sections).items()
        if len(name) <= FOLD_AT and any(_needs_encoding(form.value) for form in forms)
    }
    pieces = [sections[0].raw]
    for section in sections[1:]:
        pieces.append(encoded.get(section.name, f"; {section.raw}"))
        if section.name in encoded:
            encoded[section.name] = ""  # the parameter takes the place of its first form, and the others are dropped
    return "".join(pieces)


def _encode_parameter(name: str, joined: JoinedValue) -> str:
    """Return an extended MIME parameter (RFC 2231) after its semicolon, in numbered sections if it is long."""
    charset, language, value = joined
    if not charset:
        value = _decode_words(value)
    prefix = f"{charset}'{language}'" if charset and _ATOM.fullmatch(charset + language) else ""
    sections = [""]
    for character in value.decode("utf-8", "surrogateescape"):
        if len(sections[-1]) >= SECTION_CHARACTERS_MAX:
            sections.append("")
        sections[-1] += quote(character, safe="", errors="surrogateescape")
    sections[0] = (prefix or f"{guess_charset([value])}''") + sections[0]
    if len(sections) == 1:
        return f"; {name}*={sections[0]}"
    return "".join(f"; {name}*{number}*={section}" for number, section in enumerate(sections))


def _decode_words(value: bytes) -> bytes:
    """Replace the encoded words of a parameter by UTF-8. Readers decode them only in a parameter that is not extended.

    The value stays as it is if one of them is invalid.
    """
    first, *others = _ENCODED_WORD.split(value.decode("utf-8", "surrogateescape"))
    pieces = [first.encode("utf-8", "surrogateescape")]
    for number, (word, after) in enumerate(zip(others[::2], others[1::2], strict=True), 1):
        _, label, encoding, text, _ = word.split("?")
        is_between_words = after.isspace() and 2 * number < len(others)
        try:
            raw = text.encode("ascii")
            content = binascii.a2b_qp(raw, header=True) if encoding in "qQ" else b"".join(decode_base64([raw]))
            pieces.append(decode_strictly(content, label.partition("*")[0]).encode())
        except LookupError, ValueError:
            return value
        if not is_between_words:
            pieces.append(after.encode("utf-8", "surrogateescape"))
    return b"".join(pieces)


def _needs_encoding(word: str) -> bool:
    return len(word) > WORD_CHARACTERS_MAX or _NOT_PRINTABLE.search(word) is not None


def _is_encoded(word: str) -> bool:
    return _ENCODED_WORD.fullmatch(word) is not None and not _needs_encoding(word)


def _fold(field: str, words: re.Pattern[str]) -> bytes:
    """Break a field into lines before the matches of `words`. A word that fits in no line is cut."""
    lines = [""]
    for number, (blank, word) in enumerate(words.findall(field.rstrip(" \t"))):
        for start in range(0, len(word), WORD_CHARACTERS_MAX):
            separator = blank[:FOLD_AT] or (" " if start else "")
            piece = separator + word[start : start + WORD_CHARACTERS_MAX]
            width_max = FOLD_AT if number > 1 else LINE_BYTES_MAX  # the first word stays beside the name
            if len(lines[-1]) + len(piece) > width_max:
                lines.append("")
            lines[-1] += piece
    return "".join(f"{line}\r\n" for line in lines if line.strip()).encode("ascii")
