"""Defines the `[[site]]` sections of node.toml, which name receivers by their MX hosts and limit the mail for them."""

from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Annotated

from msgspec import Meta

from router.limits.limit import Limit
from router.patterns import parse_domain_pattern
from router.sites.naming import PROVIDERS, SiteRule
from smtp_edge.config.values.problem import Problem
from smtp_edge.config.values.section import Section, show_value
from smtp_edge.config.values.types import Limits, Name


def parse_suffix(text: str) -> str:
    """Return the end of MX names as a lower-case domain. A leading `.` or `*.` is dropped. Raises ValueError."""
    try:
        suffix = parse_domain_pattern(text.removeprefix("*").removeprefix("."))
    except ValueError:
        suffix = ""
    is_domain = "*" not in suffix and "@" not in text and not suffix.startswith("[")
    if not suffix or not is_domain:
        raise ValueError(f'must be the end of the names of MX hosts, such as "mx.example.net", not {show_value(text)}')
    return suffix


class SiteSettings(Section):
    """[[site]]: MX hosts that several domains share, and the limits on what this machine sends to them."""

    name: Name
    """A name of your choice, or a known one: google, microsoft-365, outlook, yahoo or icloud.

    Example: "hoster"
    """
    mx_suffixes: tuple[Annotated[str, parse_suffix], ...] = ()
    """A domain belongs to the site if the names of all its MX hosts end in one of these.

    Example: ["mx.example.net"]
    """
    limits: Limits = ()
    """Rates such as ["60/minute"], over whose period messages are spread evenly.

    Empty = as fast as the site accepts mail.
    """
    connections_max: Annotated[int, Meta(ge=0, le=1000)] = 0
    """Most connections from this machine. 0 = `mx.connections_max`."""


def find_site_problems(sites: Sequence[SiteSettings]) -> Iterator[Problem]:
    """Yield the mistakes in the `[[site]]` sections that no single key shows."""
    for number, site in enumerate(sites):
        if not site.mx_suffixes and site.name not in PROVIDERS:
            text = f"is required, unless the name is that of a known provider: {', '.join(PROVIDERS)}"
            yield Problem(f"site[{number}].mx_suffixes", text)
        if any(isinstance(limit, Limit) and limit.calendar for limit in site.limits):
            yield Problem(f"site[{number}].limits", "cannot have a calendar period; write a rate such as 600/hour")


def build_site_rule(site: SiteSettings, workers: int) -> SiteRule:
    """Return the part of a site's limits that each of a machine's `workers` processes may use."""
    limits = [replace(limit, period_s=limit.period_s * workers) for limit in site.limits if isinstance(limit, Limit)]
    connections_max = max(1, site.connections_max // workers) if site.connections_max else 0
    return SiteRule(site.name, site.mx_suffixes, tuple(limits), connections_max)
