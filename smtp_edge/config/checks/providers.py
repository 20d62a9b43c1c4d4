"""Warns of smart hosts whose settings do not suit their provider."""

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
MAIL_MANAGER_USER = "inp-"
"""Begins the user names of SES's Mail Manager (docs.aws.amazon.com/ses/latest/dg/eb-ingress-auth.html)."""
MAIL_MANAGER = (
    "this user belongs to Mail Manager, and works only at the host of its ingress endpoint; "
    "set `host` to that, or create IAM credentials for the SES SMTP interface"
)
SES_WITHOUT_SMTP = (
    *("af-south-1", "ap-south-2", "ap-southeast-3", "ap-southeast-5", "ca-west-1"),
    *("eu-central-2", "eu-south-1", "il-central-1", "me-central-1", "me-south-1"),
)
"""The regions in which SES has only its API (docs.aws.amazon.com/general/latest/gr/ses.html). Amazon may add servers,
so this causes only a warning."""


def find_warnings(settings: Settings) -> Iterator[str]:
    """Yield a warning for a missing preset, login or sender of bounces, and for a login that is likely to fail."""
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
    if recognise_host(host.host) == "ses":
        yield from _list_ses_faults(host)


def _list_ses_faults(host: SmartHostSettings) -> Iterator[str]:
    """Say why a login cannot work at a host of the form email-smtp.REGION.amazonaws.com."""
    region = host.host.lower().split(".")[1]
    if host.user.startswith(MAIL_MANAGER_USER):
        yield MAIL_MANAGER
    elif region in SES_WITHOUT_SMTP:
        yield f"SES has no SMTP server in {region}; use another region, or the API (`smtpmesh docs provider-apis`)"


def _suggest_preset(host: SmartHostSettings) -> Iterator[str]:
    """Name the preset for a known host, if that has a limit which the section does not set."""
    if name := recognise_host(host.host):
        provider = PROVIDERS[name]
        if not host.given.issuperset(provider.describe_limits()):
            limits = ", ".join(provider.describe_limits().values())
            yield f'add provider = "{name}" to keep to its limits ({limits}); see `smtpmesh docs providers`'
