"""Lists the keys under which a table may have a whole mail address."""

from router.addresses import list_spellings, split_address, unquote
from smtp_edge.base.smtp.address import quote_local


def list_address_keys(address: str, plus: str) -> list[str]:
    """Return the keys for a whole address in each spelling, and then those for the address without its extension.

    The first key has neither needless quotes nor a final dot, so that a client cannot avoid a pattern with them.
    """
    name, at, domain = split_address(address)
    keys: dict[str, str] = {}
    base, _ = split_extension(unquote(name), plus)
    for local in (unquote(name), base):
        whole = f"{quote_local(local)}{at}{domain.rstrip('.')}"
        for key in (whole, *list_spellings(whole)):
            keys.setdefault(key.lower(), key)
    return list(keys.values())


def split_extension(name: str, plus: str) -> tuple[str, str]:
    """Split a local part before the first character that is in `plus`. The second half is empty if there is none."""
    lower = name.lower()
    has_own_hyphen = lower.startswith("owner-") or lower.endswith("-request") or lower == "mailer-daemon"
    if "-" in plus and has_own_hyphen:
        return name, ""
    at = next((at for at, sign in enumerate(name) if sign in plus), 0)
    return (name[:at], name[at:]) if at else (name, "")
