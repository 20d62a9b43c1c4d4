"""Finds the `dkim` sections of a configuration, makes their keys, and compares these with DNS records."""

import base64
import contextlib
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import product
from pathlib import Path

from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey
from cryptography.hazmat.primitives.asymmetric.rsa import RSAPublicKey, generate_private_key
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    NoEncryption,
    PrivateFormat,
    PublicFormat,
    load_der_public_key,
)

from router.addresses import list_suffixes
from smtp_edge.config.file_lookup import exists
from smtp_edge.config.files.toml_text import format_value
from smtp_edge.config.presets import find_provider
from smtp_edge.config.providers import Provider
from smtp_edge.config.routes import lets_clients_relay
from smtp_edge.config.settings import Settings, SinkSettings, sink_names
from smtp_edge.config.signing import complete_sinks
from smtp_edge.features.builtin_sinks.dkim.sink import covers, parse_domains, parse_selector, parse_unsigned
from smtp_edge.setup.operator_files import write_file
from smtp_edge.sinks.engine.rules import parse_rule

PublicKey = RSAPublicKey | Ed25519PublicKey

SELECTOR = "mesh"
RSA_BITS = 2048
"""The size that RFC 8301 recommends. Many receivers cannot verify Ed25519."""
STRING_CHARACTERS_MAX = 255
"""The longest string in a TXT record (RFC 1035 section 3.3)."""


@dataclass(frozen=True, slots=True)
class SignedDomain:
    """A domain that a `dkim` section signs for, with the selector and the key's file."""

    domain: str
    selector: str
    key: Path

    @property
    def record_name(self) -> str:
        """The name of the TXT record that must have the public key."""
        return f"{self.selector}._domainkey.{self.domain}"


def list_signed(sink: SinkSettings) -> list[SignedDomain]:
    """Return the domains for which a section signs, which are none unless it is a `dkim` one. Raises ValueError."""
    if sink.use != "dkim":
        return []
    selector = parse_selector(sink.with_.get("selector", ""))
    key = Path(str(sink.with_.get("key", "")))
    return [SignedDomain(domain, selector, key) for domain in parse_domains(sink.with_.get("domain", ""))]


def warn_unsigned(settings: Settings) -> Iterator[str]:
    """Yield a warning for each listener that relays, but is left out by all rules that sign for a domain."""
    signers = [
        (item.domain, parse_rule(sink.rule, events=()))
        for sink in settings.sink
        for item in list_signed(sink)
        if sink.with_.get("mail") != "originated"
    ]
    for listener in filter(lets_clients_relay, settings.listener):
        signed = {domain for domain, rule in signers if rule.admits_listener(listener.name)}
        for domain in dict.fromkeys(domain for domain, _ in signers):
            if signed.isdisjoint(list_suffixes(domain)):
                yield (
                    f"mail of {domain} from the listener {listener.name} is not signed with DKIM, because the sink's "
                    'rule leaves it out; replace the rule by mail = "own" in `with`, which never signs for a stranger'
                )


def warn_of_providers(settings: Settings) -> Iterator[str]:
    """Yield a warning for each smart host whose provider would break or refuse the signatures of the sinks."""
    sinks = complete_sinks(settings)
    signers = {name: sink for name, sink in zip(sink_names(sinks), sinks, strict=True) if sink.use == "dkim"}
    for host in settings.smart_host:
        if provider := find_provider(host):
            yield from (f"smart host {host.name} {text}" for text in _describe_conflicts(provider, signers))


def _describe_conflicts(provider: Provider, signers: Mapping[str, SinkSettings]) -> Iterator[str]:
    """Yield what a provider does to the signatures of the `dkim` sections, which are given by name."""
    for name, sink in signers.items():
        unsigned = parse_unsigned(sink.with_["unsigned"])
        if fields := " and ".join(field for field in provider.replaces if field.lower() not in unsigned):
            yield f"replaces {fields}, which breaks the signatures of the sink {name}; add {fields} to its `unsigned`"
    if not provider.takes_one_signature:
        return
    for one, other in _list_overlapping(signers):
        if domain := _find_signed_twice(signers[one], signers[other]):
            yield (
                f"refuses mail with two DKIM signatures, and the sinks {one} and {other} both sign the mail of "
                f"{domain}; sign it with one key"
            )


def _list_overlapping(signers: Mapping[str, SinkSettings]) -> list[tuple[str, str]]:
    """Return the pairs of sections of which one has a domain of the other, or one above it, in the given order."""
    names = list(signers)
    owners: dict[str, list[int]] = {}
    for number, sink in enumerate(signers.values()):
        for item in list_signed(sink):
            owners.setdefault(item.domain, []).append(number)
    pairs: set[tuple[int, ...]] = set()
    for domain, numbers in owners.items():
        above = [number for parent in list_suffixes(domain) for number in owners.get(parent, ())]
        pairs.update(tuple(sorted(pair)) for pair in product(numbers, above))
    return [(names[one], names[other]) for one, other in sorted(pairs) if one != other]


def _find_signed_twice(one: SinkSettings, other: SinkSettings) -> str:
    """Return a domain whose mail gets the signatures of two sections, or "". Different rules count as exclusive."""
    kinds = {sink.with_.get("mail", "submitted") for sink in (one, other)}
    rules = {one.rule, other.rule} - {""}
    if kinds == {"submitted", "originated"} or len(rules) > 1:
        return ""
    for first, second in product(list_signed(one), list_signed(other)):
        parent, domain = sorted((first.domain, second.domain), key=len)
        if covers(parent, domain) and first.record_name != second.record_name:
            return domain
    return ""


def make_key(path: Path, config: Path) -> None:
    """Write a new key for the node of `config`, unless the file exists. Raises OSError."""
    if not exists(path):
        key = generate_private_key(65537, RSA_BITS)
        write_file(path, key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()), like=path, config=config)


def format_record(name: str, key: PublicKey) -> str:
    """Return the line of a zone file that publishes a key."""
    kind, raw = _encode_key(key)
    value = f"v=DKIM1; k={kind}; p={base64.b64encode(raw).decode()}"
    strings = (value[at : at + STRING_CHARACTERS_MAX] for at in range(0, len(value), STRING_CHARACTERS_MAX))
    return f"{name}. IN TXT {' '.join(map(format_value, strings))}"


def find_record_fault(records: Sequence[str], key: PublicKey) -> str:
    """Return why receivers cannot verify a key's signatures with these TXT records (RFC 6376 section 3.6.1), or ""."""
    if len(records) != 1:
        return f"has {len(records)} TXT records, and receivers may use any of them" if records else "has no TXT record"
    tags = dict(_split_tags(records[0]))
    kind, raw = _encode_key(key)
    if tags.get("v", "DKIM1") != "DKIM1" or "p" not in tags:
        return "has a TXT record that is no DKIM key"
    if not tags["p"]:
        return "has an empty p=, which revokes the key"
    try:
        published = base64.b64decode(tags["p"], validate=True)
    except ValueError:
        return "has a key that is cut short, or has stray characters such as quotes"
    with contextlib.suppress(ValueError, UnsupportedAlgorithm):  # an RSA key has two encodings
        published_key = load_der_public_key(published)
        if isinstance(published_key, RSAPublicKey):
            _, published = _encode_key(published_key)
    if published != raw:
        return "has another key"
    for tag, needed in (("k", {kind}), ("h", {"sha256"}), ("s", {"*", "email"})):
        if needed.isdisjoint(tags.get(tag, "rsa:sha256:*").split(":")):
            return f"has the right key, but needs {tag}={max(needed)}"
    return ""


def _split_tags(record: str) -> Iterator[tuple[str, str]]:
    for tag in "".join(record.split()).split(";"):
        name, _, value = tag.partition("=")
        yield name, value


def _encode_key(key: PublicKey) -> tuple[str, bytes]:
    """Return the values of the tags `k` and `p` for a key, the second not yet in base64."""
    if isinstance(key, Ed25519PublicKey):
        return "ed25519", key.public_bytes_raw()
    return "rsa", key.public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
