"""Fills in the keys that a [[smart_host]] section leaves out from its login, its `provider` or its API."""

import dataclasses
import re
from collections.abc import Iterator, Mapping
from contextlib import suppress
from urllib.parse import urlsplit

from msgspec.structs import replace

from router.limits.limit import UNITS_S, Limit, parse_limit
from smtp_edge.config.providers import API_PRESETS, PROVIDERS, Provider, recognise_host
from smtp_edge.config.settings import SmartHostSettings
from smtp_edge.config.values.problem import Problem
from smtp_edge.config.values.section import show_value

SUBMISSION_PORT = 587
"""The port of a preset that uses STARTTLS."""
IMPLICIT_TLS_PORTS = (465, 2465)
"""The ports on which providers begin with TLS. A preset with implicit TLS uses the first."""
_AWS_REGION = re.compile(r"[a-z]{2,4}(?:-[a-z]{2,12}){1,2}-[0-9]{1,2}")


def apply_preset(host: SmartHostSettings) -> SmartHostSettings:
    """Return a smart host with its provider's values for the keys that the file does not set."""
    if host.is_api:
        return _apply_api_preset(host)
    if not host.provider:
        return _protect_login(host)
    provider = PROVIDERS[host.provider]
    implicit = host.tls == "implicit" if "tls" in host.given else host.port in IMPLICIT_TLS_PORTS
    preset = {
        "host": provider.regions.get(host.region) or provider.host.format(region=host.region or "unknown"),
        "port": IMPLICIT_TLS_PORTS[0] if implicit else SUBMISSION_PORT,
        "tls": "implicit" if implicit else "starttls",
        "limits": _select_limits(provider, host),
        **provider.keys,
    }
    unused = {"host", "user"} if host.elsewhere else set()
    values = {key: value for key, value in preset.items() if key not in host.given | unused}
    return replace(host, **values, given=host.given.union(values))


def _protect_login(host: SmartHostSettings) -> SmartHostSettings:
    """Return a smart host with verified TLS if it logs in at another machine, and the file makes no other choice."""
    has_choice = "tls" in host.given or host.password_without_tls
    if has_choice or not (host.user and host.is_on_another_machine):
        return host
    return replace(host, tls="implicit" if host.port in IMPLICIT_TLS_PORTS else "starttls")


def _apply_api_preset(host: SmartHostSettings) -> SmartHostSettings:
    """Return a smart host with the address and limits of its API, and with the host, port and TLS of that address."""
    api = API_PRESETS[host.protocol]
    preset = dict(api.keys)
    if api.provider:
        provider = PROVIDERS[api.provider]
        preset = {"limits": _select_limits(provider, host), **provider.keys, **preset}
    values = {key: value for key, value in preset.items() if key not in host.given}
    url = host.url.rstrip("/") or api.regions.get(host.region) or api.url.format(region=host.region or "unknown")
    secure = not url.startswith("http:")
    host = replace(host, **values, url=url, tls="implicit" if secure else "none", given=host.given.union(values))
    with suppress(ValueError):  # `api_checks` reports a wrong URL
        address = urlsplit(url)
        name = "" if host.elsewhere else address.hostname or ""
        return replace(host, host=name, port=address.port or (443 if secure else 80))
    return host


def _select_limits(provider: Provider, host: SmartHostSettings) -> tuple[Limit, ...]:
    """Return a provider's limits, without the one for each minute if the file sets `messages_per_minute`."""
    overridden_s = UNITS_S["minute"] if "messages_per_minute" in host.given else 0
    return tuple(limit for limit in map(parse_limit, provider.limits) if limit.period_s != overridden_s)


def find_provider(host: SmartHostSettings) -> Provider | None:
    """Return the provider that a smart host names by its preset, its API or its host name, or None."""
    if host.is_api:
        api = API_PRESETS[host.protocol]
        provider = PROVIDERS.get(api.provider)
        return dataclasses.replace(provider, replaces=provider.replaces + api.replaces) if provider else None
    return PROVIDERS.get(host.provider or recognise_host(host.host))


def refuses_null_sender(host: SmartHostSettings) -> bool:
    """Return True if a smart host is an SMTP server that takes bounces only from the address of `dsn.author`."""
    provider = find_provider(host)
    return provider is not None and not (provider.takes_null_sender or host.is_api)


def check_region(key: str, host: SmartHostSettings) -> Iterator[Problem]:
    """Check the `region` of a smart host to which its preset has been applied. `key` names the section."""
    address, regions = _get_addresses(host)
    key = f"{key}.region"
    if "{region}" in address:
        if not host.region and host.host == address.format(region="unknown"):
            yield Problem(key, f'is required with provider = "{host.provider}", such as "eu-west-1"')
        elif host.region and not _AWS_REGION.fullmatch(host.region):
            yield Problem(key, f'must be a region such as "eu-west-1", not {show_value(host.region)}')
    elif not host.region:
        return
    elif not regions:
        yield Problem(key, 'has an effect only with provider = "ses", "mailgun" or "sendgrid"; remove the key')
    elif host.region not in regions:
        names = " or ".join(f'"{name}"' for name in regions)
        yield Problem(key, f"must be {names}, not {show_value(host.region)}")


def _get_addresses(host: SmartHostSettings) -> tuple[str, Mapping[str, str]]:
    """Return the usual address in a smart host's preset, and those of its regions. Both are empty without a preset."""
    if api := API_PRESETS.get(host.protocol):
        return api.url, api.regions
    if provider := PROVIDERS.get(host.provider):
        return provider.host, provider.regions
    return "", {}
