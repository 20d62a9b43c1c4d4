"""Decodes text as mail programs show it.

Windows programs often label their text with the standard charset that their own one extends, and readers allow for
that. For example, byte 0x80 of "Latin-1" is shown as a euro sign. The WHATWG Encoding Standard lists such labels, and
the library webencodings has that list.
"""

import codecs
from contextlib import suppress

import webencodings

SLOW_CODECS = ("idna", "punycode")
"""Python knows these names, but they are no charsets, and take quadratic time."""
_LITERAL = ("ascii", "utf-16")
"""The labels that mean in mail what they say. Browsers take them for Windows-1252 and for little-endian UTF-16."""
_ONLY_FOR_BROWSERS = ("replacement", "utf-16le")
"""The library's choices that do not hold for mail. Browsers refuse ISO-2022-KR, and guess the byte order of UCS-2."""
_WIDER = {"gbk": "gb18030", "big5": "cp950", "iso2022_jp": "iso2022_jp_ext"}
"""The codecs that have characters of Windows which the usual choice lacks."""
_ASCII_SAMPLE = r"Az09 <a+b-c@d> \u0041"
"""Text that UTF-7, UTF-16, EBCDIC and Python's own codecs for escapes decode to something else."""
_AS_WINDOWS_1252 = {0xDC00 + byte: bytes([byte]).decode("cp1252", "replace") for byte in range(128, 256)}
"""Translates the surrogates for bytes that are not UTF-8. Mail without a charset is most often in this code page."""
_UNASSIGNED = {0xDC00 + byte: byte for byte in range(0x80, 0xA0)}
"""Turns the surrogate escape of a byte that Windows leaves unassigned into the control character of that number."""


def find_codec(label: str) -> str:
    """Return the name of the codec with which readers decode text of this label. Raises LookupError or ValueError."""
    if not label.isascii():  # `codecs` warns of such names
        raise LookupError(f"{label!a} is no charset")
    name = label
    with suppress(LookupError):
        name = codecs.lookup(label).name  # Python knows further spellings, and charsets such as cp850
    if name in SLOW_CODECS:
        raise LookupError(f"{name} is no charset")
    encoding = webencodings.lookup(name) or webencodings.lookup(name.replace("_", "-"))
    if encoding is None or encoding.name in _ONLY_FOR_BROWSERS or name in _LITERAL:
        return _WIDER.get(name, codecs.lookup(name).name)
    return _WIDER.get(encoding.name, str(encoding.codec_info.name))


def extends_ascii(label: str) -> bool:
    """Return True for a known charset that adds characters to ASCII, other than UTF-8."""
    try:
        codec = find_codec(label)
        return codec not in ("ascii", "utf-8") and _ASCII_SAMPLE.encode().decode(codec) == _ASCII_SAMPLE
    except LookupError, ValueError:
        return False


def decode_charset(content: bytes, label: str) -> str:
    """Decode any bytes for a person to read. If the label is unknown or says ASCII, the charset is guessed."""
    with suppress(LookupError, ValueError):
        if (codec := find_codec(label)) != "ascii":
            return content.decode(codec, "replace")
    return guess_escaped(content.decode(errors="surrogateescape"))


def guess_escaped(text: str) -> str:
    """Read the surrogate escapes in a text, which stand for bytes that were not UTF-8, as Windows-1252."""
    return text if text.isascii() else text.translate(_AS_WINDOWS_1252)


def decode_strictly(content: bytes, label: str) -> str:
    """Return exactly the text that a reader sees. Raises LookupError or ValueError instead of guessing."""
    codec = find_codec(label)
    if codec not in ("cp1252", "cp1254", "cp874"):
        return content.decode(codec)
    text = content.decode(codec, "surrogateescape").translate(_UNASSIGNED)
    return text.encode().decode()  # this refuses any other escape
