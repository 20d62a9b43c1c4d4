"""Chooses the keys of the `[canary]` section that `smtpmesh init` and a container write."""

from smtp_edge.base.smtp.address_list import find_addresses
from smtp_edge.config.sections.canary import parse_imap_url

IDLE_INTERVAL_S = 3600
"""An idle spare gets 24 canaries a day, because the small plans of providers allow 100 messages."""
STARTTLS_PORT = 143


def build_canary_keys(to: str, author: str) -> dict[str, object]:
    """Return the keys without those of the mailbox. The providers have verified `author`, if there is one."""
    sender = next((listed.address for listed in find_addresses(author)), to)
    return {"to": to, "from": sender, "idle_interval_s": IDLE_INTERVAL_S}


def complete_imap_url(given: str) -> str:
    """Return the URL of a server that may be given as `HOST[:PORT]`. Raises ValueError."""
    url = given.strip()
    if "://" not in url:
        url = f"imap://{url}" if url.endswith(f":{STARTTLS_PORT}") else f"imaps://{url}"
    parse_imap_url(url)
    return url
