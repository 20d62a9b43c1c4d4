"""Names the header fields by which a sender gives instructions to a provider, such as further recipients.

A provider takes them for the wish of the account's owner, so they are removed from a stranger's mail on its way there.
Any other provider would show them to the recipient.
"""

import re
from collections.abc import Iterable
from fnmatch import fnmatchcase
from functools import lru_cache

from smtp_edge.config.providers import API_PRESETS, recognise_host
from smtp_edge.config.settings import SmartHostSettings

FIELDS = {
    "brevo": ("X-SIB-", "X-Mailin-"),
    "mailgun": ("X-Mailgun-",),
    "mailjet": ("X-MJ-", "X-Mailjet-"),
    "mandrill": ("X-MC-",),
    "postmark": ("X-PM-",),
    "resend": ("Resend-",),
    "sendgrid": ("X-SMTPAPI",),
    "ses": ("X-SES-",),
    "sparkpost": ("X-MSYS-",),
}
"""How the names of the fields begin, by provider."""
DOMAINS = {
    "brevo": ("*.brevo.com", "*.sendinblue.com"),
    "mailgun": ("*.mailgun.org",),
    "mailjet": ("*.mailjet.com",),
    "mandrill": ("*.mandrillapp.com",),
    "postmark": ("*.postmarkapp.com",),
    "sendgrid": ("*.sendgrid.net",),
    "ses": ("email-smtp*.amazonaws.com", "email-smtp*.api.aws"),
    "sparkpost": ("*.sparkpostmail.com",),
}
"""Patterns for those servers of a provider that no preset names."""
HOSTS_CACHED_MAX = 1024


def _compile(beginnings: Iterable[str]) -> re.Pattern[bytes]:
    """Return a pattern for the start of such a field in a header. Some servers take a bare CR for a line end."""
    return re.compile(rf"(?<![^\r\n])(?:{'|'.join(beginnings)})".encode(), re.IGNORECASE)


PATTERNS = {provider: _compile(beginnings) for provider, beginnings in FIELDS.items()}
ANY_PROVIDER = _compile(beginning for beginnings in FIELDS.values() for beginning in beginnings)
_BEGINNINGS = "|".join(beginning.lower() for beginnings in FIELDS.values() for beginning in beginnings)
_AFTER_LINE_FEED = re.compile(f"\n(?:{_BEGINNINGS})".encode())
_NAME = re.compile(ANY_PROVIDER.pattern + rb"[!-9;-~]*", re.IGNORECASE)


def list_instructions(header: bytes) -> set[bytes]:
    """Return the lower-case names of the fields for providers in a header."""
    return {name.lower() for name in _NAME.findall(header)}


def has_instructions(header: bytes) -> bool:
    """Return True if a header has a field for any provider. This is much quicker than a search with `ANY_PROVIDER`."""
    return _AFTER_LINE_FEED.search(b"\n" + header.lower().replace(b"\r", b"\n")) is not None


def name_provider(host: SmartHostSettings) -> str:
    """Return the provider of a smart host by its API, its preset or its host name, or an empty string."""
    if host.is_api:
        return API_PRESETS[host.protocol].provider
    return host.provider or _recognise(host.host)


@lru_cache(maxsize=HOSTS_CACHED_MAX)
def _recognise(host: str) -> str:
    name = host.lower().removesuffix(".")
    for provider, patterns in DOMAINS.items():
        if any(fnmatchcase(name, pattern) for pattern in patterns):
            return provider
    return recognise_host(host)
