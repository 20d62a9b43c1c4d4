"""Checks the form of host names, and lists the keys under which Postfix's access(5) looks up names and addresses."""

from router.addresses import split_address, unquote
from smtp_edge.base.dns.client_names import is_hostname
from smtp_edge.base.tables.address_keys import list_address_keys, split_extension
from smtp_edge.base.tables.match_list import list_domain_keys
from smtp_edge.config.values.networks import parse_address


def is_qualified(name: str) -> bool:
    """Return True for a well-formed host name with at least two labels."""
    return is_hostname(name) and "." in name.removesuffix(".")


def is_literal(name: str) -> bool:
    """Return True for `[192.0.2.1]` or `[IPv6:2001:db8::1]` (RFC 5321 section 4.1.3)."""
    inner = name[1:-1].lower()
    bracketed = name.startswith("[") and name.endswith("]") and inner.startswith("ipv6:") == (":" in inner)
    return bracketed and parse_address(inner.removeprefix("ipv6:")) is not None


def list_network_keys(address: str) -> list[str]:
    """Return the keys for an IP address: `192.0.2.1`, `192.0.2`, `192.0` and `192`, and likewise for IPv6."""
    text = str(parse_address(address) or address)
    separator = ":" if ":" in text else "."
    parts = text.split(separator)
    return [key for count in range(len(parts), 0, -1) if (key := separator.join(parts[:count]))]


def list_mail_keys(address: str, *, plus: str, parent_matches: bool) -> list[str]:
    """Return the keys for a mail address: the whole, its domain and parent domains, and `user@`. `<>` if empty."""
    if not address:
        return ["<>"]
    local, _, domain = split_address(address)
    base, _ = split_extension(unquote(local), plus)
    names = (unquote(local), base)
    domains = list_domain_keys(domain, parent_matches=parent_matches) if domain else []
    return list(dict.fromkeys([*list_address_keys(address, plus), *domains, *(f"{name}@" for name in names)]))
