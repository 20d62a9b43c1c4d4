"""Checks the [[smart_host]] sections whose `protocol` is a provider's HTTP API."""

import re
from collections.abc import Iterator
from importlib.util import find_spec
from urllib.parse import urlsplit

from smtp_edge.config.checks.oauth import find_url_fault
from smtp_edge.config.providers import API_PRESETS
from smtp_edge.config.settings import SmartHostSettings
from smtp_edge.config.values.endpoints import check_host
from smtp_edge.config.values.extras import advise_extra
from smtp_edge.config.values.marks import Mark
from smtp_edge.config.values.problem import Problem
from smtp_edge.config.values.section import list_marked, show_value


def find_problems(key: str, host: SmartHostSettings) -> Iterator[Problem]:
    """Yield the errors in a smart host to which the preset of its API has been applied. `key` names the section."""
    protocol = f'protocol = "{host.protocol}"'
    api = API_PRESETS[host.protocol]
    for name in list_marked(SmartHostSettings, Mark.SMTP_ONLY, Mark.API_ONLY, Mark.LOGIN):
        if name in host.given and name not in ("url", *api.required, *api.optional):
            yield Problem(f"{key}.{name}", f"has no effect with {protocol}; remove the key")
    if host.provider not in ("", api.provider):
        yield Problem(f"{key}.provider", f"cannot be combined with {protocol}; remove the key")
    if host.elsewhere:
        return
    for name, what in api.required.items():
        if not getattr(host, name):
            yield Problem(f"{key}.{name}", f"is required with {protocol}: {what}")
    if host.domain and not re.fullmatch(r"[\w-]+(\.[\w-]+)+", host.domain, re.ASCII):
        yield Problem(f"{key}.domain", f'must be a domain such as "mg.example.org", not {show_value(host.domain)}')
    if "url" in host.given and (fault := _find_url_fault(host.url)):
        yield Problem(f"{key}.url", fault)
    if "aws_credentials" in api.optional:
        yield from _check_aws_credentials(key, host)


def _find_url_fault(url: str) -> str:
    """Return why a URL cannot be the address of an API, or an empty string if it can."""
    if fault := find_url_fault(url):
        return fault
    if not re.fullmatch(r"https?://[\w.:\[\]-]+(/[\w~-][\w.~-]*)*", url, re.ASCII):
        return 'must be like "https://HOST" or "https://HOST:PORT/PATH", without a user or a query'
    try:
        address = urlsplit(url)
        check_host(address.hostname or "")
        return "must not have the port 0" if address.port == 0 else ""
    except ValueError as error:
        return f"{show_value(url)} is not a URL: {error}"


def _check_aws_credentials(key: str, host: SmartHostSettings) -> Iterator[Problem]:
    if host.aws_credentials == "file" and host.aws_credentials_file is None:
        text = f'is required with protocol = "{host.protocol}", unless aws_credentials is "environment" or "auto"'
        yield Problem(f"{key}.aws_credentials_file", text)
    if host.aws_credentials != "file" and host.aws_credentials_file is not None:
        yield Problem(f"{key}.aws_credentials_file", f'has no effect with aws_credentials = "{host.aws_credentials}"')
    if host.aws_credentials == "auto" and find_spec("botocore") is None:
        yield Problem(f"{key}.aws_credentials", f"needs a library: {advise_extra('aws')}")
