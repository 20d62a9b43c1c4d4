"""Presets for the smart hosts of well-known providers, which `provider = "NAME"` in [[smart_host]] selects.

A preset has the limits that a provider documents for its customers, but no rates or quotas that can be raised.
`docs/limits.md` lists the sources, and `smtp_edge.config.presets` applies the presets.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from smtp_edge.config.values.problem import suggest
from smtp_edge.config.values.section import show_value

MEGABYTE = 1024 * 1024


@dataclass(frozen=True, slots=True)
class Provider:
    """The submission server of one provider."""

    host: str
    """The host name, in which `{region}` stands for the section's `region`."""
    keys: Mapping[str, Any] = field(default_factory=dict)
    """The values of further keys of [[smart_host]]."""
    limits: tuple[str, ...] = ()
    regions: Mapping[str, str] = field(default_factory=dict)
    """The host name for each region, if the provider has only a few."""


PROVIDERS = {
    "azure": Provider("smtp.azurecomm.net", {"recipients_max": 50}),
    "brevo": Provider("smtp-relay.brevo.com"),
    "gmail": Provider("smtp.gmail.com", {"recipients_max": 100}, ("2000/day", "10000 recipients/day")),
    "gmail-relay": Provider("smtp-relay.gmail.com", {"recipients_max": 100}),
    "m365": Provider(
        "smtp.office365.com", {"recipients_max": 500, "connections_max": 3}, ("30/minute", "10000 recipients/day")
    ),
    "mailgun": Provider(
        "smtp.mailgun.org",
        {"size_bytes_max": 25 * MEGABYTE},
        regions={"us": "smtp.mailgun.org", "eu": "smtp.eu.mailgun.org"},
    ),
    "postmark": Provider("smtp.postmarkapp.com", {"recipients_max": 50, "size_bytes_max": 10 * MEGABYTE}),
    "resend": Provider("smtp.resend.com", {"user": "resend"}),
    "sendgrid": Provider("smtp.sendgrid.net", {"user": "apikey"}),
    "ses": Provider("email-smtp.{region}.amazonaws.com", {"recipients_max": 50, "size_bytes_max": 40 * MEGABYTE}),
}


@dataclass(frozen=True, slots=True)
class ApiPreset:
    """The HTTP API of one provider, which `protocol = "NAME"` in [[smart_host]] selects."""

    provider: str
    """The name of the preset for the provider's SMTP server, whose limits apply to the API as well."""
    url: str
    """The address, in which `{region}` stands for the section's `region`."""
    keys: Mapping[str, Any] = field(default_factory=dict)
    """The values of keys of [[smart_host]] that differ from those for the SMTP server."""
    regions: Mapping[str, str] = field(default_factory=dict)
    """The address for each region that does not use `url`."""


API_PRESETS = {
    "ses": ApiPreset("ses", "https://email.{region}.amazonaws.com"),
    "mailgun": ApiPreset(
        "mailgun", "https://api.mailgun.net", {"recipients_max": 1000}, {"eu": "https://api.eu.mailgun.net"}
    ),
    # Graph takes requests of 4 MB, in which the message is encoded in base64.
    "graph": ApiPreset("m365", "https://graph.microsoft.com", {"size_bytes_max": 2_900_000, "connections_max": 4}),
    "gmail": ApiPreset(
        "gmail", "https://gmail.googleapis.com", {"size_bytes_max": 35 * MEGABYTE, "recipients_max": 500}
    ),
}
API_KEYS = ("url", "domain", "aws_credentials", "aws_credentials_file", "other_recipients")
"""The keys of [[smart_host]] that only APIs have."""


def parse_provider(given: str) -> str:
    """Check and return the name of a preset, which may be empty. Raises ValueError."""
    if given and given not in PROVIDERS:
        raise ValueError(f"{show_value(given)} is not a known provider; {suggest(given, PROVIDERS, 'providers')}")
    return given
