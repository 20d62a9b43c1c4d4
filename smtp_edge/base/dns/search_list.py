"""Keeps a wildcard in a site's search domain from capturing the names of outside hosts in a Kubernetes pod.

A pod has `ndots:5`, so the C library tries `smtp.example.com` in each search domain before it tries it as written. The
cluster's domains must stay first, or `relay.email` might be found outside. But the name as written must come before
the domains that the pod inherits from its machine.

The root domain `.` in the search list has that effect, and the variable `LOCALDOMAIN` replaces the list of resolv.conf.
So the order holds for every library that a node uses, and for the programs that it starts.
"""

import os
import re
from collections.abc import Sequence

RESOLV_CONF = "/etc/resolv.conf"
VARIABLE = "LOCALDOMAIN"
ROOT = "."


def plan_search(domains: Sequence[str]) -> list[str]:
    """Return a search list with the root after the domains of the cluster, if it has `svc.X` and further domains."""
    names = {domain: f".{domain.lower().removesuffix(ROOT)}" for domain in domains}
    clusters = tuple(name.removeprefix(".svc") for name in names.values() if name.startswith(".svc."))
    inside = [domain for domain in domains if names[domain].endswith(clusters)]
    others = [domain for domain in domains if domain not in inside and domain != ROOT]
    return [*inside, ROOT, *others] if inside and others else list(domains)


def order_search_list() -> None:
    """Set the search list of this process. Call this before its first look-up, and before it has threads."""
    lines = [os.environ[VARIABLE]] if VARIABLE in os.environ else _read_search_lines()
    domains = lines[-1].split() if lines else []
    if (planned := plan_search(domains)) != domains:
        os.environ[VARIABLE] = " ".join(planned)


def _read_search_lines() -> list[str]:
    try:
        with open(RESOLV_CONF, encoding="ascii", errors="replace") as file:
            return re.findall(r"(?m)^(?:search|domain)[ \t](.*)", file.read())
    except OSError:  # the C library cannot read it either
        return []
