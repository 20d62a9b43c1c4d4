"""Warns of smart hosts whose settings do not suit their provider."""

from __future__ import annotations

from collections.abc import Iterator

from smtp_edge.config.presets import find_provider
from smtp_edge.config.providers import PROVIDERS, recognise_host
from smtp_edge.config.settings import Settings, SmartHostSettings

NO_AUTHOR = (
    "bounces need an author that the provider has verified; set dsn.author, as `init --bounces-from` does, "
    "or SMTPMESH_BOUNCES_FROM in a container without a file"
)
NO_AUTHOR_OF_NOTICES = (
    "notify.to: notices come from postmaster at this node's name, which providers refuse; "
    "set dsn.author, as `init --bounces-from` does"
)
M365_PASSWORD = (
    "Microsoft 365 refuses passwords unless its administrator has switched them on; see `smtpmesh docs oauth`"
)


def find_warnings(settings: Settings) -> Iterator[str]:
    """Yield a warning for a missing preset, login or sender of bounces, and for a login that is refused by default."""
    for host in settings.smart_host:
        if host.elsewhere:
            continue
        if not host.is_api:
            yield from (f"smart host {host.name}: {text}" for text in _list_faults(host))
        if _may_verify_authors(host) and not settings.dsn.author:
            yield f"smart host {host.name}: {NO_AUTHOR}"
    if settings.notify.to and not settings.dsn.author:
        yield NO_AUTHOR_OF_NOTICES


def _may_verify_authors(host: SmartHostSettings) -> bool:
    """Return True if a host is known to take only the authors of an account, or is unknown and has a login."""
    provider = find_provider(host)
    return provider.verifies_senders if provider is not None else bool(host.user or host.is_api)


def _list_faults(host: SmartHostSettings) -> Iterator[str]:
    if not host.provider:
        yield from _suggest_preset(host)
    elif PROVIDERS[host.provider].needs_login and not host.user:
        yield f"{host.provider} needs a login; set `user`, and `password_file` or `oauth`"
    if host.password_file is not None and find_provider(host) is PROVIDERS["m365"]:
        yield M365_PASSWORD


def _suggest_preset(host: SmartHostSettings) -> Iterator[str]:
    """Name the preset for a known host, if that has a limit which the section does not set."""
    if name := recognise_host(host.host):
        provider = PROVIDERS[name]
        if not host.given.issuperset(provider.describe_limits()):
            limits = ", ".join(provider.describe_limits().values())
            yield f'add provider = "{name}" to keep to its limits ({limits}); see `smtpmesh docs providers`'
