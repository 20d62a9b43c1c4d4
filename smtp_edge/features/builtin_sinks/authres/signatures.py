"""Verifies DKIM (RFC 6376, RFC 8463) and ARC (RFC 8617) with the dkimpy library, while the body is streamed.

dkimpy expects the whole message in memory. Here it gets only the header, and this module compares the body hashes
itself. The sizes of signatures and keys, and the numbers of fields, signatures and ARC sets, are limited.
"""

import base64
import binascii
import re
from collections.abc import Mapping, Sequence
from typing import Any

import dkim
import structlog
from dkim.util import InvalidTagValueList, parse_tag_value

from router.addresses import canonical_domain
from smtp_edge.base.dns.answer import LookupFailed
from smtp_edge.base.monitoring.error_text import describe_error
from smtp_edge.features.builtin_sinks.authres.body_hash import BodyDigest, BodyHashParameters
from smtp_edge.features.builtin_sinks.authres.lookups import Lookups
from smtp_edge.features.builtin_sinks.authres.results import (
    FAIL,
    NEUTRAL,
    NONE,
    PASS,
    PERMERROR,
    POLICY,
    TEMPERROR,
    MethodResult,
)
from smtp_edge.sinks.message.fields import Field

log = structlog.get_logger()

SIGNATURES_MAX = 10
"""Most DKIM signatures that are verified in one message."""
ARC_SETS_MAX = 50
"""Most ARC sets in one message (RFC 8617 section 4.2.1)."""
FIELDS_MAX = 1000
SIGNED_FIELDS_MAX = 200
"""Most header names in the `h=` tag of a signature."""
SIGNATURE_BYTES_MAX = 8192
BLANKS_MAX = 100
"""A signature with this much consecutive whitespace is invalid, because dkimpy would take quadratic time on it."""
KEY_RECORD_BYTES_MAX = 2048
RSA_BITS_MAX = 4096  # larger keys are too slow; RFC 8301 section 3.2 requires support up to this size
RSA_EXPONENT_BITS_MAX = 64
"""The longest public exponent of an RSA key that is accepted. Longer ones make verification too slow."""
_BLANKS = re.compile(rb"\s{%d}" % BLANKS_MAX)
Hashes = Mapping[BodyHashParameters, BodyDigest]


class Changed(dkim.ValidationError):  # type: ignore[misc]
    """A signature's body hash does not match, so the message body has changed since it was signed."""


class PartlySigned(dkim.ValidationError):  # type: ignore[misc]
    """The `l=` tag of a DKIM signature leaves the end of the message body unsigned."""


class Verifier(dkim.DomainSigner):  # type: ignore[misc]
    """The base class of the DKIM and ARC verifiers. dkimpy calls `verify_sig` for each signature."""

    def __init__(self, header: Sequence[Field], hashes: Hashes) -> None:
        super().__init__()
        self.headers = [_as_dkimpy(field) for field in header]
        self._hashes = hashes

    def verify_sig(self, sig: dict[bytes, bytes], include_headers: list[bytes], sig_header: Any, dnsfunc: Any) -> bool:
        """Return True if the signature is valid. Raises dkim.DKIMException or LookupFailed."""
        name = b"%s._domainkey.%s" % (sig[b"s"], sig[b"d"])
        record = dnsfunc(name)
        self.pk, self.keysize, self.ktag, self.seqtlsrpt = _load_key(name, record)
        if not sig[b"a"].startswith(self.ktag + b"-"):
            raise dkim.KeyFormatError("the key is of another algorithm")
        _, at, domain = sig.get(b"i", b"").rpartition(b"@")
        if at and _is_exact(record) and domain.lower() != sig[b"d"].lower():
            raise dkim.KeyFormatError("the key is for its domain alone")
        if b"bh" in sig:
            self._check_body(sig)
        without = {tag: value for tag, value in sig.items() if tag != b"bh"}  # the library has only the header
        return bool(self.verify_sig_process(without, include_headers, sig_header, None))

    def _check_body(self, sig: dict[bytes, bytes]) -> None:
        """Raise Changed if the body does not match a signature's hash, and PartlySigned if `l=` leaves a part out."""
        key = body_key(sig)
        body = self._hashes[key]
        if body.digest != base64.b64decode(re.sub(rb"\s+", b"", sig[b"bh"])):
            raise Changed("the body hash does not verify")
        if key.length is not None and key.length < body.size_bytes:
            raise PartlySigned("only a part of the body is signed")


class DkimVerifier(Verifier, dkim.DKIM):  # type: ignore[misc]
    """Verifies the DKIM-Signature headers of a message."""


class ArcVerifier(Verifier, dkim.ARC):  # type: ignore[misc]
    """Verifies the chain of ARC sets of a message."""


# -- before the body is read -------------------------------------------------------------------------------------------


def body_key(sig: Mapping[bytes, bytes]) -> BodyHashParameters:
    """Return the parameters with which a signature's body hash is computed, given the signature's tags."""
    canonical = sig.get(b"c", b"simple/simple").split(b"/")
    length = sig.get(b"l", b"")
    return BodyHashParameters(
        canonical[1:] == [b"relaxed"], int(length) if re.fullmatch(rb"\d{1,15}", length) else None
    )


def find_body_keys(header: Sequence[Field]) -> set[BodyHashParameters]:
    """Return the parameters of all body hashes that `verify_dkim` and `verify_arc` will need."""
    if len(header) > FIELDS_MAX:
        return set()
    keys = {body_key(sig) for sig in map(_parse, _signatures(header)) if sig}
    sets = [_parse(field) for field in header if field.is_named("arc-message-signature")]
    return keys | {body_key({b"c": b"relaxed/relaxed", **sig}) for sig in sets[:ARC_SETS_MAX] if sig}


def _signatures(header: Sequence[Field]) -> list[Field]:
    """Return the DKIM-Signature fields to verify. Like dkimpy, skip those with a space before the colon."""
    return [field for field in header if field.raw.lower().startswith(b"dkim-signature:")][:SIGNATURES_MAX]


def _parse(field: Field) -> dict[bytes, bytes]:
    """Return the tags of a signature field, or an empty dict if the field is too long or invalid."""
    raw = field.raw.partition(b":")[2]
    if len(raw) > SIGNATURE_BYTES_MAX or _BLANKS.search(raw):
        return {}
    try:
        tags = dict(parse_tag_value(raw))
    except InvalidTagValueList, ValueError:
        return {}
    return {} if tags.get(b"h", b"").count(b":") >= SIGNED_FIELDS_MAX else tags


# -- afterwards --------------------------------------------------------------------------------------------------------


def verify_dkim(header: Sequence[Field], hashes: Hashes, lookups: Lookups) -> list[MethodResult]:
    """Verify the DKIM signatures from the top down, and return one result for each. Blocks on DNS queries.

    A message without signatures gets the single result `none`.
    """
    signatures = _signatures(header)
    if len(header) > FIELDS_MAX and signatures:
        return [MethodResult("dkim", NEUTRAL, reason="too many fields")]
    if not signatures:
        return [MethodResult("dkim", NONE)]
    return [_verify_one(header, number, field, hashes, lookups) for number, field in enumerate(signatures)]


def _verify_one(header: Sequence[Field], number: int, field: Field, hashes: Hashes, lookups: Lookups) -> MethodResult:
    """Verify one DKIM signature, which is `field` and has the index `number` among them, and return its result."""
    sig = _parse(field)
    result = NEUTRAL
    reason = "the signature cannot be read"
    if sig:
        signed = {name.strip().lower() for name in sig.get(b"h", b"").split(b":")}
        if sig.get(b"a") == b"rsa-sha1":
            result = POLICY
            reason = "rsa-sha1 counts for nothing"
        elif b"h" in sig and b"from" not in signed:
            result = PERMERROR
            reason = "From is not signed"
        else:
            wanted = [one for one in header if one.name.lower().encode() in signed | {b"dkim-signature"}]
            result, reason = _judge(
                lambda: DkimVerifier(wanted, hashes).verify(number, _build_key_lookup(lookups)), "dkim"
            )
    domain = canonical_domain(sig.get(b"d", b"").decode("utf-8", "replace"))
    tags = (("header.d", b"d"), ("header.s", b"s"), ("header.a", b"a"))
    properties = [(name, sig.get(tag, b"").decode("utf-8", "replace")) for name, tag in tags]
    beginning = re.sub(rb"\s+", b"", sig.get(b"b", b""))[:8].decode("ascii", "replace")
    return MethodResult("dkim", result, (*properties, ("header.b", beginning)), reason, domain)


def _judge(verify: Any, method: str) -> tuple[str, str]:
    """Call `verify` to check a signature, and return the RFC 8601 result keyword, such as `pass`, with a reason."""
    try:
        return (PASS, "") if verify() else (FAIL, "the signature does not verify")
    except LookupFailed:
        return TEMPERROR, "no key for now"
    except Changed:
        return FAIL, "the body hash does not verify"
    except PartlySigned:
        return POLICY, "only a part of the body is signed"
    except dkim.KeyFormatError, dkim.UnknownKeyTypeError:
        return PERMERROR, "no usable key"
    except dkim.ValidationError as error:
        expired = str(error).startswith("x= value is past")
        return (FAIL, "the signature has expired") if expired else (NEUTRAL, "the signature cannot be read")
    except Exception as error:  # the library may crash on invalid signatures
        # Event authres.signature_failed: A DKIM or ARC signature could not be checked.
        log.info("authres.signature_failed", method=method, reason=describe_error(error)[:200])
        return NEUTRAL, "the signature cannot be read"


def verify_arc(header: Sequence[Field], hashes: Hashes, lookups: Lookups) -> tuple[MethodResult, frozenset[str]]:
    """Verify the ARC chain. Return the result and, if it passes, the sealing domains. Blocks on DNS queries."""
    sets = [field for field in header if field.key.encode() in dkim.ARC.ARC_HEADERS]
    if not sets:
        return MethodResult("arc", NONE), frozenset()
    tags = [_parse(field) for field in sets if not field.is_named("arc-authentication-results")]
    if len(header) > FIELDS_MAX or len(sets) > 3 * ARC_SETS_MAX or not all(tags):
        return MethodResult("arc", FAIL, reason="the chain cannot be read"), frozenset()
    try:
        status, seals, _ = ArcVerifier(header, hashes).verify(_build_key_lookup(lookups))
    except LookupFailed:
        return MethodResult("arc", TEMPERROR, reason="no key for now"), frozenset()
    except Exception as error:  # the library may crash on invalid chains
        log.info("authres.signature_failed", method="arc", reason=describe_error(error)[:200])
        return MethodResult("arc", FAIL, reason="the chain cannot be read"), frozenset()
    if status != dkim.CV_Pass:
        return MethodResult("arc", FAIL), frozenset()
    sealers = frozenset(canonical_domain(one["as-domain"].decode("utf-8", "replace")) for one in seals)
    newest = canonical_domain(seals[0]["as-domain"].decode("utf-8", "replace"))
    return MethodResult("arc", PASS, (("header.d", newest),), f"i={len(seals)}", newest), sealers


def _build_key_lookup(lookups: Lookups) -> Any:
    """Return the function by which dkimpy fetches a key: it gives the first TXT record of a name, or None."""

    def ask(name: bytes) -> bytes | None:
        try:
            records = lookups.text(name.decode("utf-8"))
        except UnicodeDecodeError:
            return None
        return records[0] if records else None

    return ask


def _load_key(name: bytes, record: bytes | None) -> Any:
    """Parse a DKIM key record into (key, bits, key type, is for TLS reports). Raises dkim.KeyFormatError."""
    if record is None or len(record) > KEY_RECORD_BYTES_MAX:
        raise dkim.KeyFormatError("no key, or too large a record")
    try:
        key, bits, kind, for_reports = dkim.evaluate_pk(name, record)
    except (binascii.Error, ValueError, KeyError, IndexError, TypeError) as error:
        raise dkim.KeyFormatError(f"no key: {error}") from None
    if kind == b"rsa" and (bits > RSA_BITS_MAX or int(key["publicExponent"]).bit_length() > RSA_EXPONENT_BITS_MAX):
        raise dkim.KeyFormatError("the key is too large")
    return key, bits, kind, for_reports


def _is_exact(record: bytes) -> bool:
    """Return True if a key record has the flag `s`, which forbids subdomains in `i=` (RFC 6376 section 3.6.1)."""
    return b"s" in [flag.strip() for flag in parse_tag_value(record).get(b"t", b"").split(b":")]


def _as_dkimpy(field: Field) -> list[bytes]:
    name, _, value = field.raw.partition(b":")
    return [name, value if value.endswith(b"\n") else value + b"\r\n"]
