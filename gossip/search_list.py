"""Keeps a wildcard in a site's search domain from capturing host names in a Kubernetes pod.

A pod's resolv.conf lists the cluster's domains, then those of its machine, and has `ndots:5`. The C library therefore
tries `smtp.example.com.corp.example` before the name as written, and takes what a wildcard answers. In such a pod, a
name with a dot is looked up in the cluster's domains, then as written, and last in the site's domains, where the answer
of a wildcard does not count. All other names, and all other machines, are left to the C library.

No setting of the C library gives that order: it ends its search at a refusal, and goes on to the wildcard after
SERVFAIL. So `install_pod_resolver` replaces `socket.getaddrinfo`, which Python's libraries call. gRPC and uvloop
have their own look-ups, and are given absolute names.
"""

import os
import re
from collections.abc import Callable
from typing import Any, NamedTuple
lazy import asyncio
lazy import socket
lazy from concurrent.futures import ThreadPoolExecutor

RESOLV_CONF = "/etc/resolv.conf"
HOSTS = "/etc/hosts"
UNUSED_LABEL = "smtpmesh-wildcard-test"
"""The first label of a name for which only a wildcard answers."""
THREADS_MAX = 16
"""Most look-ups that run at once for an event loop. In its default pool, they would keep file operations waiting."""

type Ask = Callable[[str], frozenset[str]]
"""Returns the addresses of an absolute name, or none if it does not exist. Raises OSError if DNS fails."""


class SearchList(NamedTuple):
    """The search domains of a pod, each with a final dot."""

    cluster: tuple[str, ...]
    site: tuple[str, ...]
    ndots: int
    """A name with at least this many dots is tried as written before the cluster's domains."""

    def qualify(self, host: str, ask: Ask) -> str:
        """Return the absolute name for a host name with a dot. Raises OSError, with EAI_NONAME if there is none."""
        written = [f"{host}."]
        inside = [f"{host}.{domain}" for domain in self.cluster]
        groups = [(written, ask), (inside, ask)] if host.count(".") >= self.ndots else [(inside, ask), (written, ask)]
        groups += [([f"{host}.{domain}"], lambda name: _ask_without_wildcard(name, ask)) for domain in self.site]
        failure: OSError | None = None
        for names, find in groups:
            try:
                if found := next(filter(find, names), ""):
                    return found
            except OSError as error:  # the other names of the group are in the same zone
                failure = failure or error
        raise failure or socket.gaierror(socket.EAI_NONAME, "Name or service not known")


def parse_search_list(text: str) -> SearchList | None:
    """Return the list in a resolv.conf, or None unless it has a cluster's domains (with `svc.X`) and further ones."""
    lines = re.findall(r"(?m)^(?:search|domain)[ \t](.*)", text)
    domains = [f"{word.lower().removesuffix('.')}." for word in (lines[-1].split() if lines else ()) if word != "."]
    zones = tuple(domain.removeprefix("svc") for domain in domains if domain.startswith("svc."))
    cluster = tuple(domain for domain in domains if f".{domain}".endswith(zones))
    site = tuple(domain for domain in domains if domain not in cluster)
    ndots = re.findall(r"\bndots:(\d+)", " ".join(re.findall(r"(?m)^options[ \t](.*)", text)))
    return SearchList(cluster, site, int(ndots[-1]) if ndots else 1) if cluster and site else None


class PodResolver:
    """Takes the place of `socket.getaddrinfo`, which is given as `system`."""

    def __init__(self, search_list: SearchList, system: Callable[..., list[Any]]) -> None:
        self._search_list = search_list
        self._system = system
        self._threads = ThreadPoolExecutor(THREADS_MAX, "resolve")

    def __call__(self, host: Any, port: Any, family: int = 0, type: int = 0, proto: int = 0, flags: int = 0) -> Any:
        is_name = isinstance(host, str) and not flags & socket.AI_NUMERICHOST
        return self._system(self.qualify(host) if is_name else host, port, family, type, proto, flags)

    def qualify(self, host: str) -> str:
        """Return a name for which any resolver finds the right host. Blocks, and raises OSError or UnicodeError."""
        if not self._is_searched(host) or _is_in_hosts_file(host):  # an absolute name would not match that file
            return host
        return self._search_list.qualify(host, self._ask)

    async def qualify_in_thread(self, host: str) -> str:
        """Do what `qualify` does, without blocking the event loop."""
        if not self._is_searched(host):
            return host
        return await asyncio.get_running_loop().run_in_executor(self._threads, self.qualify, host)

    def _is_searched(self, host: str) -> bool:
        """Return False for an IP address, an absolute name, and a name without a dot."""
        if "." not in host or host.endswith("."):
            return False
        try:
            return not self._system(host, None, 0, 0, 0, socket.AI_NUMERICHOST)
        except OSError:
            return True

    def _ask(self, name: str) -> frozenset[str]:
        try:
            return frozenset(address[0] for *_, address in self._system(name, None, 0, socket.SOCK_STREAM, 0, 0))
        except socket.gaierror as error:
            if error.errno in (socket.EAI_NONAME, socket.EAI_NODATA):
                return frozenset()
            raise


def install_pod_resolver() -> None:
    """Apply the search list to the look-ups of this process, if it runs in a pod whose machine has search domains."""
    text = _read(RESOLV_CONF) + f"\noptions {os.environ.get('RES_OPTIONS', '')}"
    if "LOCALDOMAIN" in os.environ:
        text += f"\nsearch {os.environ['LOCALDOMAIN']}"
    search_list = parse_search_list(text)
    if search_list is not None and find_pod_resolver() is None:
        socket.getaddrinfo = PodResolver(search_list, socket.getaddrinfo)


def find_pod_resolver() -> PodResolver | None:
    """Return the resolver that `install_pod_resolver` has set up, or None if the C library searches alone."""
    return socket.getaddrinfo if isinstance(socket.getaddrinfo, PodResolver) else None


async def qualify_address(address: str) -> str:
    """Return `HOST:PORT` as gRPC must get it. If the host is not found, gRPC gets a name with which it fails too."""
    host, _, port = address.rpartition(":")
    resolver = find_pod_resolver()
    if resolver is None or host.startswith("["):
        return address
    try:
        return f"{await resolver.qualify_in_thread(host)}:{port}"
    except OSError, UnicodeError:
        return f"{host}.:{port}"


def _ask_without_wildcard(name: str, ask: Ask) -> frozenset[str]:
    """Return the addresses of a name, or none if another first label leads to one of them too (RFC 4592)."""
    addresses = ask(name)
    if addresses and addresses & ask(f"{UNUSED_LABEL}.{name.partition('.')[2]}"):
        return frozenset()
    return addresses


def _is_in_hosts_file(host: str) -> bool:
    return host.lower() in re.sub("#.*", "", _read(HOSTS)).lower().split()


def _read(path: str) -> str:
    try:
        with open(path, encoding="ascii", errors="replace") as file:
            return file.read()
    except OSError:  # the C library cannot read it either
        return ""
