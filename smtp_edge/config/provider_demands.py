"""Recognises mail that only one provider can complete, because it takes part of the message from header fields.

Such fields name recipients, values, a template or a time. Any other host would deliver the placeholders, and show the
fields to the recipient. Fields for statistics, such as a category, demand nothing. This module does no I/O.
"""

import json
import re
from collections.abc import Callable, Mapping
from email.errors import HeaderParseError
from email.header import decode_header, make_header
from typing import Any

PLAIN_FIELDS = {
    b"x-mailgun-recipient-variables": "mailgun",
    b"x-mailgun-template-name": "mailgun",
    b"x-mailgun-template-variables": "mailgun",
    b"x-mailgun-deliver-by": "mailgun",
    b"x-mailgun-delivery-time-optimize-period": "mailgun",
    b"x-mailgun-time-zone-localize": "mailgun",
    b"x-mj-templateid": "mailjet",
    b"x-mj-templatelanguage": "mailjet",
    b"x-mj-vars": "mailjet",
    b"x-mc-bccaddress": "mandrill",
    b"x-mc-mergevars": "mandrill",
    b"x-mc-sendat": "mandrill",
    b"x-mc-template": "mandrill",
}
"""The providers, by the names of the fields that demand them whatever their values are."""
ENCODED_BYTES_MAX = 4096
"""A longer field with encoded words counts as unreadable, since decoding them can take quadratic time."""
JsonObject = Mapping[str, Any]


def _demands_sendgrid(value: JsonObject) -> bool:
    filters = value.get("filters") or {}
    keys = ("to", "sub", "section", "send_at", "send_each_at")
    return any(map(value.get, keys)) or any(map(_is_enabled, (filters.get("templates"), filters.get("bcc"))))


def _is_enabled(sendgrid_filter: JsonObject | None) -> bool:
    return sendgrid_filter is not None and sendgrid_filter["settings"].get("enable") not in (0, "0")


def _demands_sparkpost(value: JsonObject) -> bool:
    return any(map(value.get, ("cc", "bcc", "archive"))) or "start_time" in (value.get("options") or {})


def _demands_brevo(value: JsonObject) -> bool:
    return any(map(value.get, ("templateId", "params", "contact")))


JSON_FIELDS: Mapping[bytes, tuple[str, Callable[[JsonObject], bool]]] = {
    b"x-smtpapi": ("sendgrid", _demands_sendgrid),
    b"x-msys-api": ("sparkpost", _demands_sparkpost),
    b"x-sib-api": ("brevo", _demands_brevo),
}
"""The fields that hold a JSON object, each with its provider and the test whether the object demands it."""
_FIELD = re.compile(rb"\n(%s)[ \t]*:(.*(?:\n[ \t].*)*)" % b"|".join((*PLAIN_FIELDS, *JSON_FIELDS)), re.IGNORECASE)


def list_demanded_providers(header: bytes) -> tuple[str, ...]:
    """Return the providers that a header demands. An application may write the fields of several, for any of them."""
    fields = _FIELD.findall(b"\n" + header)
    if not fields:
        return ()
    return tuple(sorted({_find_provider(name.lower(), value) for name, value in fields} - {""}))


def _find_provider(name: bytes, value: bytes) -> str:
    """Return the provider that a field demands, or an empty string.

    An object that cannot be read counts as a demand. It may be a long list of recipients whose end was cut off.
    """
    if name in PLAIN_FIELDS:
        return PLAIN_FIELDS[name]
    provider, demands = JSON_FIELDS[name]
    if len(value) > ENCODED_BYTES_MAX and b"=?" in value:
        return provider
    try:
        text = str(make_header(decode_header(value.decode("ascii", "replace"))))
        # Senders fold long objects at any place, and no key has a blank.
        return provider if demands(json.loads("".join(text.split()) or "{}")) else ""
    except ValueError, LookupError, TypeError, AttributeError, RecursionError, HeaderParseError:
        return provider
