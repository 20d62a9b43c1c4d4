"""Runs the SPF, DKIM, ARC and DMARC checks of one message.

The checks block on DNS queries, so the `authres` sink calls them in its own threads.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field

from publicsuffixlist import PublicSuffixList

from router.addresses import canonical_domain
from smtp_edge.base.dns.answer import LookupFailed
from smtp_edge.base.smtp.headers.mailboxes import find_mailboxes
from smtp_edge.features.builtin_sinks.authres import dmarc
from smtp_edge.features.builtin_sinks.authres.body_hash import BodyDigest, BodyHash, BodyHashParameters
from smtp_edge.features.builtin_sinks.authres.lookups import Lookups
from smtp_edge.features.builtin_sinks.authres.results import (
    FAIL,
    NONE,
    PASS,
    PERMERROR,
    TEMPERROR,
    TOO_MANY_AUTHORS,
    MethodResult,
)
from smtp_edge.features.builtin_sinks.authres.signatures import find_body_keys, verify_arc, verify_dkim
from smtp_edge.features.builtin_sinks.authres.spf_check import check_spf
from smtp_edge.sinks.api import Message
from smtp_edge.sinks.message.fields import Field

AUTHORS_MAX = 10
"""Most author domains in the From header for which DMARC is checked."""
_WORST_FIRST = (FAIL, PERMERROR, TEMPERROR, NONE, PASS)


@dataclass(frozen=True, slots=True)
class Signatures:
    """The results of verifying the DKIM signatures and the ARC chain of one message."""

    dkim: list[MethodResult]
    arc: MethodResult
    sealers: frozenset[str] = frozenset()
    """The domains that sealed the ARC chain. Empty unless the chain passes."""


@dataclass(frozen=True, slots=True)
class AuthenticationVerdict:
    """The DMARC result of a message, with the policy that its From domain publishes."""

    result: MethodResult
    policy: dmarc.DmarcPolicy = field(default_factory=dmarc.DmarcPolicy)


class MessageVerifier:
    """What the checks of all messages share: the node's name and the public suffix list."""

    def __init__(self, receiver: str) -> None:
        self.receiver = receiver
        """This node's host name, as SPF macros see it."""
        self._suffixes = PublicSuffixList()

    def organizational(self, domain: str) -> str:
        """Return the organizational domain (RFC 7489 section 3.2). A public suffix is returned unchanged."""
        return self._suffixes.privatesuffix(domain) or domain


class MessageEvidence:
    """Runs the SPF, DKIM, ARC and DMARC checks of one message. The caller passes the body to `feed` in chunks."""

    def __init__(self, judge: MessageVerifier, message: Message, lookups: Lookups) -> None:
        self._judge = judge
        self._lookups = lookups
        self._client = message.client
        self._sender = message.envelope.sender
        self._header: tuple[Field, ...] = message.fields
        self._authors = find_authors(message.headers.all("from"))
        self._bodies = {key: BodyHash(key) for key in find_body_keys(message.fields)}

    @property
    def wants_body(self) -> bool:
        """True if a signature covers the body, so that the body must be passed to `feed`."""
        return bool(self._bodies)

    def feed(self, piece: bytes) -> None:
        """Add the next chunk of the body to all body hashes."""
        for body in self._bodies.values():
            body.feed(piece)

    def check_spf(self) -> MethodResult:
        """Check SPF for the message's envelope sender."""
        return check_spf(self._lookups, self._client.address, self._sender, self._client.helo, self._judge.receiver)

    def check_signatures(self) -> Signatures:
        """Verify the DKIM signatures and the ARC chain. The whole body must have been passed to `feed` first."""
        hashes: dict[BodyHashParameters, BodyDigest] = {}
        for key, body in self._bodies.items():
            digest = body.finish()
            hashes[key] = BodyDigest(digest, body.size_bytes)
        dkim = verify_dkim(self._header, hashes, self._lookups)
        return Signatures(dkim, *verify_arc(self._header, hashes, self._lookups))

    def check_dmarc(self, spf: MethodResult, dkim: Sequence[MethodResult]) -> AuthenticationVerdict:
        """Check DMARC for every author domain, and return the worst result (RFC 7489 section 6.6.1)."""
        if not self._authors or len(self._authors) > AUTHORS_MAX:
            return AuthenticationVerdict(
                dmarc.build("", PERMERROR, reason=TOO_MANY_AUTHORS if self._authors else "no author")
            )
        verdicts = [self._judge_author(author, spf, dkim) for author in self._authors]
        return min(verdicts, key=_badness)

    def _judge_author(self, domain: str, spf: MethodResult, dkim: Sequence[MethodResult]) -> AuthenticationVerdict:
        organizational = self._judge.organizational
        try:
            policy = dmarc.find_policy(domain, self._lookups.text, organizational)
        except LookupFailed:
            return AuthenticationVerdict(dmarc.build(domain, TEMPERROR))
        except dmarc.BadRecord:
            return AuthenticationVerdict(dmarc.build(domain, PERMERROR, reason="the record has no policy"))
        if policy is None:
            return AuthenticationVerdict(dmarc.build(domain, NONE))
        return AuthenticationVerdict(dmarc.judge(domain, policy, spf, dkim, organizational), policy)


def find_authors(values: Sequence[str]) -> tuple[str, ...]:
    """Return the distinct domains of the addresses in the given From headers, in lower case."""
    return tuple(dict.fromkeys(canonical_domain(address.rpartition("@")[2]) for address in find_mailboxes(values)))


def _badness(verdict: AuthenticationVerdict) -> tuple[int, int, int]:
    """Return the key by which the worst verdict sorts first: by its result, and then by the strictest policy."""
    policy = verdict.policy
    return _WORST_FIRST.index(verdict.result.result), -dmarc.POLICIES.index(policy.policy), -policy.percent
