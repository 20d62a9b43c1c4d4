"""Defines and checks the `[canary]` section of node.toml, which makes the cluster test that smart hosts deliver."""

import re
from collections.abc import Iterator
from pathlib import Path
from typing import Annotated

from msgspec import Meta, field

from router.addresses import canonical_address
from smtp_edge.config.values.endpoints import Endpoint, check_host
from smtp_edge.config.values.problem import Problem
from smtp_edge.config.values.section import Section
from smtp_edge.config.values.types import NodePatterns, Word

HOSTS_MAX = 64
"""Most smart hosts that get canaries. Their records must fit into one record of gossip."""
_ADDRESS = re.compile(r"[A-Za-z0-9!#$%&'*+/=?^_`{|}~.-]{1,64}@[A-Za-z0-9-]+(?:\.[A-Za-z0-9-]+)+")
_IMAP_URL = re.compile(r"imap(?P<tls>s?)://(?P<server>[^/@\s]+)/?", re.IGNORECASE)


def parse_canary_address(given: str) -> str:
    """Check and return a plain address in ASCII, or an empty string. Raises ValueError."""
    address = given.strip()
    if address and (len(address) > 254 or not _ADDRESS.fullmatch(address)):
        raise ValueError(f"{given[:80]!r} is not a plain address; write it like canary@example.org, in ASCII")
    return address


def parse_imap_url(url: str) -> tuple[Endpoint, bool]:
    """Return the server that a URL names, and whether it begins with TLS. Raises ValueError."""
    match = _IMAP_URL.fullmatch(url)
    if match is None:  # the value is not shown, as it may hold a password
        raise ValueError("write imaps://HOST or imap://HOST, with an optional port and without a user or a folder")
    server = Endpoint.parse(match["server"], default_port=993 if match["tls"] else 143)
    check_host(server.host)
    return server, bool(match["tls"])


def _check_imap_url(given: str) -> str:
    if given:
        parse_imap_url(given)
    return given


CanaryAddress = Annotated[str, parse_canary_address]


class CanarySettings(Section):
    """[canary]: test messages that show whether smart hosts deliver the mail that they accept (docs/canaries.md)."""

    to: CanaryAddress = ""
    """The recipient, whose mail comes back to the cluster or to `imap`. Empty = there are no canaries."""
    from_: CanaryAddress = field(default="", name="from")
    """The sender, which `to` requires."""
    interval_s: Annotated[float, Meta(ge=1, le=604_800)] = 300.0
    """The time between the canaries of each host. A shorter one notices a failure sooner, and costs more messages."""
    idle_interval_s: Annotated[float, Meta(ge=0, le=604_800)] = 0.0
    """The time between canaries while a host takes no other mail. A longer one saves a spare's quota, and notices
    its failure later. 0 = `interval_s`."""
    timeout_s: Annotated[float, Meta(ge=1, le=86_400)] = 300.0
    """A canary is late or missing after this time. A shorter one moves mail for smaller delays."""
    imap: Annotated[str, _check_imap_url] = ""
    """The server of the mailbox, as "imaps://imap.example.org". Empty = the cluster's listeners take the canaries."""
    reached_by: NodePatterns = ()
    """The nodes that reach `imap`, such as ["gw*"]. At all others it is `elsewhere`. Empty = all nodes."""
    elsewhere: bool = False
    """If true, this node leaves the reading of the mailbox to other nodes (docs/mesh.md)."""
    user: Word = ""
    """The login at the mailbox. Empty = the address `to`."""
    password_file: Path | None = None
    """A file with the password of the mailbox.

    Example: "canary.pw"
    """
    oauth: str = ""
    """The name of an [[oauth]] section, instead of `password_file`."""
    tls_ca: Path | None = None
    """A PEM file with the CA of the IMAP server.

    If absent: the CAs of this machine.
    Example: "imap-ca.crt"
    """

    @property
    def own_address(self) -> str:
        """The address whose mail the listeners take for canaries, in its canonical form; empty if there is none."""
        return canonical_address(self.to) if self.to and not self.imap else ""


def find_problems(canary: CanarySettings, hosts_count: int) -> Iterator[Problem]:
    """Yield the errors of a `[canary]` section that would test `hosts_count` smart hosts."""
    if canary == CanarySettings():
        return
    if not canary.to:
        yield Problem("canary.to", "is required: the address to which the test messages are sent")
    if not canary.from_:
        yield Problem("canary.from", "is required: a sender that the smart hosts accept")
    if hosts_count > HOSTS_MAX:
        yield Problem("canary", f"at most {HOSTS_MAX} smart hosts can be tested; set canary = false in the others")
    if not canary.imap:
        keys = [key for key in ("reached_by", "user", "password_file", "oauth", "tls_ca") if getattr(canary, key)]
        yield from (Problem(f"canary.{key}", "needs canary.imap, the server of the mailbox") for key in keys)
        return
    if (canary.password_file is None) != bool(canary.oauth):
        yield Problem("canary.imap", "needs either canary.password_file or canary.oauth")
