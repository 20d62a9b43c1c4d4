"""Checks the [[oauth]] sections."""

from collections.abc import Iterator, Sequence
from urllib.parse import urlsplit

from smtp_edge.config.settings import OAuthSettings
from smtp_edge.config.values.endpoints import check_host, is_loopback
from smtp_edge.config.values.problem import Problem


def find_problems(sections: Sequence[OAuthSettings]) -> Iterator[Problem]:
    """Yield the errors in the [[oauth]] sections."""
    for number, section in enumerate(sections):
        yield from _check_section(f"oauth[{number}]", section)


def _check_section(key: str, section: OAuthSettings) -> Iterator[Problem]:
    if section.command:
        if section.token_url:
            yield Problem(f"{key}.command", "cannot be combined with token_url")
        return
    if not section.token_url:
        yield Problem(f"{key}.token_url", "is required, or instead of it `command`, a program that prints a token")
        return
    if fault := find_url_fault(section.token_url):
        yield Problem(f"{key}.token_url", fault)
    if not section.client_id:
        yield Problem(f"{key}.client_id", "is required with token_url")
    if section.client_secret_file is None and section.refresh_token_file is None:
        text = "is required, or refresh_token_file: without a secret the endpoint gives no token"
        yield Problem(f"{key}.client_secret_file", text)


def find_url_fault(url: str) -> str:
    """Return why secrets cannot be sent to a URL, or an empty string if they can."""
    try:
        address = urlsplit(url)
        check_host(address.hostname or "localhost")
        _ = address.port
    except ValueError:  # neither the URL nor the error is shown, because they may contain a secret
        return "is not a URL; it must have the form https://host/path"
    safe = address.scheme == "https" or (address.scheme == "http" and is_loopback(address.hostname or ""))
    return "" if safe else "must begin with https://, because secrets are sent there"
