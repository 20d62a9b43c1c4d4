"""Computes digests of the sections of the configuration that should be the same on all nodes, for comparing them.

Keys that have their default value are left out, so that a new key in a later release changes no digest. So are paths
and the keys that describe one machine. Routes and sinks have digests of their own. This module does no I/O.
"""

import hashlib
from pathlib import Path

from msgspec import structs

from smtp_edge.config.settings import Settings
from smtp_edge.config.values.section import Section

SECTIONS = ("reply", "sender_limit", "outbound")
DIRECT_SECTIONS = ("mx", "domain", "site", "tls", "mta_sts")
"""The sections that matter only on nodes that deliver directly."""
LOCAL_KEYS = ("source", "helo", "own_names", "family", "elsewhere", "given")
"""The keys that describe one machine, and so may differ between nodes."""


def digest_sections(settings: Settings, *, direct: bool) -> tuple[str, ...]:
    """Return `SECTION=DIGEST` for each shared section, and for the address, limits and share of each smart host."""
    values = {name: _describe(getattr(settings, name)) for name in SECTIONS + (DIRECT_SECTIONS if direct else ())}
    if settings.canary.to:
        values["canary"] = _describe(settings.canary)
    if settings.feedback is not None:
        values["feedback"] = _describe(settings.feedback)
    for host in settings.smart_host:
        if host.host and not host.elsewhere:
            same = host.host.lower(), host.port, host.limits, host.messages_per_minute
            values[f"smart_host {host.name}"] = _describe((*same, host.share) if host.share else same)
    return tuple(f"{name}={hashlib.sha256(text.encode()).hexdigest()[:8]}" for name, text in values.items())


def _describe(value: object) -> str:
    """Return the text of which a value's digest is computed. Nodes of all releases must arrive at the same text."""
    if isinstance(value, Section):
        pairs = ((key, getattr(value, key.name)) for key in structs.fields(value) if key.name not in LOCAL_KEYS)
        given = ((key.name, item) for key, item in pairs if item != key.default and not isinstance(item, Path))
        return _describe(tuple(sorted(given)))
    return f"({', '.join(map(_describe, value))})" if isinstance(value, tuple) else str(value)
