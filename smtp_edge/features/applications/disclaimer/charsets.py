"""Decodes text as mail programs show it, so that converting it to UTF-8 changes no character.

Windows programs often label their text with the standard charset that their own one extends, and readers allow for
that. For example, byte 0x80 of "Latin-1" is shown as a euro sign.
"""

from __future__ import annotations

import codecs

EXTENDED_BY = {
    "iso8859-1": "cp1252",
    "iso8859-9": "cp1254",
    "iso8859-11": "cp874",
    "tis-620": "cp874",
    "gb2312": "gb18030",
    "gbk": "gb18030",
    "big5": "cp950",
    "shift_jis": "cp932",
    "euc_kr": "cp949",
}
"""The charset that readers use for each label, both by their names in Python."""
_UNASSIGNED = {0xDC00 + byte: byte for byte in range(0x80, 0xA0)}
"""Turns the surrogate escape of a byte that Windows leaves unassigned into the control character of that number."""


def decode_as_shown(raw: bytes, charset: str) -> str:
    """Return the text that a reader sees. Raises LookupError or ValueError if that is not known."""
    name = codecs.lookup(charset).name
    name = EXTENDED_BY.get(name, name)
    if name not in ("cp1252", "cp1254", "cp874"):
        return raw.decode(name)
    text = raw.decode(name, "surrogateescape").translate(_UNASSIGNED)
    return text.encode().decode()  # this refuses any other escape
