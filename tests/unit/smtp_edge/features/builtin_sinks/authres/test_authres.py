"""What needs no DNS of authres: body hashes as dkimpy has them, the field, who claims to be us, records of DMARC."""

import hashlib
import re
import sys
from unittest.mock import Mock

import pytest
from dkim.canonicalization import Relaxed, Simple
from hypothesis import given
from hypothesis import strategies as st

from smtp_edge.base.dns.answer import LookupFailed
from smtp_edge.config.settings import SinkSettings
from smtp_edge.config.values.extras import advise_extra
from smtp_edge.config.values.section import parse_section
from smtp_edge.features.builtin_sinks.authres.body_hash import BodyHash, BodyHashParameters
from smtp_edge.features.builtin_sinks.authres.dmarc import BadRecord, DmarcPolicy, find_policy, parse_record
from smtp_edge.features.builtin_sinks.authres.lookups import Lookups
from smtp_edge.features.builtin_sinks.authres.results import MethodResult, build_value, claims, is_foreign_version
from smtp_edge.features.builtin_sinks.authres.signatures import find_body_keys, verify_arc, verify_dkim
from smtp_edge.features.builtin_sinks.authres.spf_check import check_spf
from smtp_edge.features.builtin_sinks.authres.verify import MessageEvidence, find_authors
from smtp_edge.features.builtin_sinks.sink_dns import SinkDns
from smtp_edge.sinks.engine.chain import SinkError
from smtp_edge.sinks.engine.loading import load_sinks
from smtp_edge.sinks.message.fields import Field, make_field, split_header

OURS = "mx.example.org"
PIECES = [b"a", b" ", b"\t", b"\r\n", b"  b", b"\r\n\r\n", b"word ", b"\t\r\n", b".\r\n"]


@given(
    st.lists(st.sampled_from(PIECES), max_size=14).map(b"".join),
    st.integers(1, 5),
    st.booleans(),
    st.none() | st.integers(0, 20),
)
def test_a_body_has_the_hash_that_dkimpy_gives_it(body: bytes, step: int, relaxed: bool, length: int | None) -> None:
    if body and not body.endswith(b"\r\n"):
        body += b"\r\n"  # as mail data is; dkimpy keeps the blanks of a line without an end
    hashed = BodyHash(BodyHashParameters(relaxed, length))
    for at in range(0, len(body), step):
        hashed.feed(body[at : at + step])
    canonical = (Relaxed if relaxed else Simple).canonicalize_body(body)
    assert hashed.finish() == hashlib.sha256(canonical[:length]).digest()
    assert hashed.size_bytes == len(canonical)


@pytest.mark.slow
def test_a_flood_of_blanks_or_line_ends_costs_no_more_than_other_bytes() -> None:
    for relaxed in (True, False):
        for piece in (b" " * 65536, b"\r\n" * 32768, b"\t\r" * 32768):
            hashed = BodyHash(BodyHashParameters(relaxed))
            for _ in range(100):
                hashed.feed(piece)
            assert len(hashed._tail) <= 2
            hashed.finish()


def test_the_field_quotes_what_strangers_chose() -> None:
    results = [
        MethodResult("spf", "pass", (("smtp.mailfrom", "sue@example.net"),)),
        MethodResult("dkim", "fail", (("header.d", "x;y dmarc=pass\r\nX: 1"), ("header.b", "ab/c=")), "no key"),
        MethodResult("arc", "none"),
    ]
    value = build_value(OURS, results)
    assert value == (
        "mx.example.org;\r\n\tspf=pass smtp.mailfrom=sue@example.net;\r\n\t"
        'dkim=fail (no key) header.d="x;y dmarc=pass??X: 1" header.b="ab/c=";\r\n\tarc=none'
    )
    make_field("Authentication-Results", value)


@pytest.mark.slow
@given(st.lists(st.text(max_size=300), max_size=12))
def test_any_values_make_one_field(values: list[str]) -> None:
    results = [MethodResult("dkim", "fail", (("header.d", value), ("header.s", value))) for value in values]
    field = make_field("Authentication-Results", build_value(OURS, results))
    assert split_header(field.raw).fields == (field,)


@pytest.mark.parametrize(
    ("value", "ours"),
    [
        ("mx.example.org; spf=pass", True),
        (" MX.Example.ORG 1; spf=pass", True),
        ("(a (b) ; c) mx.example.org (d); none", True),
        ('"mx.example.org"; none', True),
        ('"mx.example\\.org" 1; none', True),
        ("mx.example.org", True),
        ("(no end mx.example.org; spf=pass", True),
        ("mx.example.net; spf=pass smtp.mailfrom=mx.example.org", False),
        ("notmx.example.org; none", False),
        ("(mx.example.org) other.test; none", False),
        ("", False),
        (";", False),
    ],
)
def test_a_field_that_claims_to_be_ours_is_known(value: str, ours: bool) -> None:
    assert claims(value, OURS) is ours


@pytest.mark.parametrize(
    ("value", "foreign"),
    [
        ("other.test; none", False),
        ("other.test 1; none", False),
        ("other.test 2; spf=pass", True),
        ('"other.test" (v) 02 (w); spf=pass', True),
        ("(1) other.test\r\n\t3", True),
        ("mx2; none", False),
        ("", False),
    ],
)
def test_a_later_version_of_the_field_is_known(value: str, foreign: bool) -> None:
    assert is_foreign_version(value) is foreign


@given(st.text(alphabet='mx.example.org ();"\\1', max_size=40))
def test_any_field_value_can_be_checked_for_our_own_id(value: str) -> None:
    assert claims(value, OURS) in (True, False)
    assert claims(f"{OURS};{value.replace('(', '').replace(chr(34), '').replace(chr(92), '')}", OURS)


@pytest.mark.parametrize(
    ("record", "policy"),
    [
        (b"v=DMARC1; p=reject", DmarcPolicy("reject", "reject")),
        (b"v=DMARC1;p=Quarantine;sp=none;adkim=s;aspf=S;pct=20;", DmarcPolicy("quarantine", "none", True, True, 20)),
        (b"v=DMARC1; p=none; adkim=x; pct=999; pct2=1; junk", DmarcPolicy("none", "none", percent=100)),
        (b"v=DMARC1; p=reject; pct=-1", DmarcPolicy("reject", "reject")),
        (b"v=DMARC1; p=reject; t=y", DmarcPolicy("quarantine", "quarantine")),
        (b"v=DMARC1; T = Y; p=quarantine; sp=reject; pct=100", DmarcPolicy("none", "quarantine")),
        (b"v=DMARC1; p=none; t=y", DmarcPolicy()),
        (b"v=DMARC1; p=reject; t=n", DmarcPolicy("reject", "reject")),
        (b"v=DMARC1; p=reject; t=yes", DmarcPolicy("reject", "reject")),
        (b"v=DMARC1; p=what; rua=mailto:a@example.org", DmarcPolicy()),
    ],
)
def test_a_record_is_read_and_what_means_nothing_is_passed_over(record: bytes, policy: DmarcPolicy) -> None:
    assert parse_record(record) == policy


@given(st.binary(max_size=60))
def test_any_record_is_a_policy_or_bad(garbage: bytes) -> None:
    for record in (garbage, b"v=DMARC1; p=" + garbage):
        try:
            assert parse_record(record).policy in ("none", "quarantine", "reject")
        except BadRecord:
            pass


def test_a_policy_is_the_domain_s_own_or_of_its_organization() -> None:
    zone = {
        "_dmarc.example.org": [b"other", b"v=DMARC1; p=reject; sp=quarantine"],
        "_dmarc.own.example.org": [b"v=DMARC1; p=none"],
        "_dmarc.two.example.org": [b"v=DMARC1; p=none", b"v=DMARC1; p=reject"],
    }

    def find(domain: str) -> DmarcPolicy | None:
        return find_policy(domain, lambda name: zone.get(name, []), lambda _: "example.org")

    assert find("example.org") == DmarcPolicy("reject", "quarantine")
    assert find("sub.example.org") == DmarcPolicy("quarantine", "quarantine")
    assert find("own.example.org") == DmarcPolicy("none", "none")
    assert find("two.example.org") is None
    assert find_policy("a.test", lambda _: [], lambda _: "test") is None


def test_authors_are_all_domains_of_all_from_fields() -> None:
    values = ['"eve@trick.test" <a@One.test>, b@two.test', "c@one.test", "undisclosed:;", "x@b\u00fccher.test"]
    assert find_authors(values) == ("one.test", "two.test", "xn--bcher-kva.test")
    assert find_authors(["nobody"]) == ()
    assert find_authors(["info@shop.test via Shop <noreply@one.test>"]) == ("one.test",)


def nowhere() -> Lookups:
    return Lookups(SinkDns("authres", ["127.0.0.1:1"]), Mock(), -1)


@pytest.mark.parametrize(
    ("sender", "said"),
    [("b+sue=x@B\u00fccher.test", ("smtp.mailfrom", "xn--bcher-kva.test")), ("", ("smtp.helo", "mail.test"))],
)
def test_spf_vouches_for_domains_and_not_for_names_in_them(sender: str, said: tuple[str, str]) -> None:
    found = check_spf(nowhere(), "192.0.2.1", sender, "mail.test", OURS)
    assert (found.result, found.properties) == ("temperror", (said,))


def test_when_the_time_is_up_nothing_is_asked() -> None:
    with pytest.raises(LookupFailed, match="time for this message is up"):
        nowhere().ask("example.org", "TXT")


def look_at(header: tuple[Field, ...]) -> tuple[str, str]:
    """Results of DKIM and ARC, for a body that is empty."""
    from smtp_edge.features.builtin_sinks.authres.body_hash import BodyDigest

    hashes = {}
    for key in find_body_keys(header):
        body = BodyHash(key)
        hashes[key] = BodyDigest(body.finish(), body.size_bytes)
    dkim = verify_dkim(header, hashes, nowhere())
    return dkim[0].result, verify_arc(header, hashes, nowhere())[0].result


NAMES = b"DKIM-Signature|DKIM-Signature |ARC-Seal|ARC-Message-Signature|From|X|ARC-Authentication-Results".split(b"|")
SIGNATURE = b"v=1; a=rsa-sha256; d=a.test; s=s; h=from; bh=47DEQpj8HBSa+/TImW+5JCeuQeRkm5NMpJWZG3hSuFU=; b=YWFh"
TAGS = [
    *b"i=1; |i=2;|cv=none; |cv=pass;|h=from:arc-seal;|b=|=;|\r\n |l=5;|c=relaxed/simple;|c=x/y/z;|s=..;".split(b"|"),
    SIGNATURE,
    b"d=\xff;",
    b"t=99999999999;",
]


@pytest.mark.parametrize(
    ("value", "result"),
    [
        (SIGNATURE, "temperror"),
        (SIGNATURE.replace(b"h=from", b"h=to"), "permerror"),
        (SIGNATURE.replace(b"rsa-sha256", b"rsa-sha1"), "policy"),
        (SIGNATURE.replace(b"rsa-sha256", b"rsa-md5"), "neutral"),
        (SIGNATURE + b"; x=1", "fail"),
        (SIGNATURE.replace(b"d=a.test", b"d=" + b"a" * 70 + b".test"), "temperror"),
        (b"nonsense", "neutral"),
        (b"", "neutral"),
        (SIGNATURE + b" " * 200, "neutral"),
        (SIGNATURE.replace(b"h=from", b"h=from" + b":x" * 300), "neutral"),
        (SIGNATURE + b"; y=" + b"z" * 9000, "neutral"),
    ],
)
def test_a_signature_that_cannot_be_checked_is_reported_as_an_error(value: bytes, result: str) -> None:
    header = (Field(b"From: a@a.test\r\n"), Field(b"DKIM-Signature: " + value + b"\r\n"))
    assert look_at(header) == (result, "none")
    assert look_at((*header, *[Field(b"X: y\r\n")] * 2000))[0] == "neutral"


@pytest.mark.slow
@given(
    st.lists(
        st.tuples(
            st.sampled_from(NAMES),
            st.lists(
                st.sampled_from(TAGS),
                max_size=6,
            ).map(b"".join),
        ),
        max_size=6,
    )
)
def test_any_signatures_have_results(fields: list[tuple[bytes, bytes]]) -> None:
    header = tuple(Field(name + b": " + value + b"\r\n") for name, value in fields)
    dkim, arc = look_at(header)
    assert "pass" not in (dkim, arc)


@pytest.mark.parametrize(
    ("settings", "words"),
    [
        ({"dns_servers": ["nowhere"]}, "dns_servers: 'nowhere' is not an IP address"),
        ({"dns_servers": ["127.0.0.1:0"]}, "is not an IP address"),
        ({"dns_servers": "127.0.0.1"}, "dns_servers: must be a list"),
        ({"temperror": "burn"}, "temperror: must be one of 'label' or 'fail'"),
        ({"header": "middle"}, "header: must be one of"),
        ({"authserv_id": "a b"}, "authserv_id = 'a b' is not a valid name"),
        ({"timeout_s": 0}, "timeout_s must be above 0"),
        ({"nonsense": 1}, "nonsense: unknown key"),
    ],
)
def test_settings_that_mean_nothing_are_named(settings: dict[str, object], words: str) -> None:
    with pytest.raises(SinkError, match=words):
        load_sinks([parse_section(SinkSettings, {"use": "authres", "with": settings})])


def test_a_missing_library_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in [name for name in sys.modules if name.startswith("smtp_edge.features.builtin_sinks.authres.verify")]:
        monkeypatch.delitem(sys.modules, name)
    monkeypatch.setitem(sys.modules, "publicsuffixlist", None)
    with pytest.raises(SinkError, match=re.escape(f"publicsuffixlist is not installed; {advise_extra('authres')}")):
        load_sinks([parse_section(SinkSettings, {"use": "authres", "with": {}})])


def test_an_author_is_not_taken_for_the_owner_of_a_similar_domain() -> None:
    """By the rules of 2003 this would be fass.example, and its signature would pass for both."""
    assert find_authors(["sue@Faß.example"]) == ("xn--fa-hia.example",)


@pytest.mark.parametrize("version", [b"V=DMARC1", b"v\t=\tDMARC1\t"])
def test_a_policy_counts_however_the_grammar_lets_it_begin(version: bytes) -> None:
    assert find_policy("example.org", lambda _: [version + b"; p=reject"], str) == DmarcPolicy("reject", "reject")


def test_a_field_with_a_blank_name_is_not_ours() -> None:
    assert not claims('" "; spf=pass', OURS)


@pytest.mark.parametrize("tag", [b"t=y", b"pct=0"])
def test_an_author_that_tests_its_policy_does_not_shield_a_second_one(tag: bytes) -> None:
    zone = {"_dmarc.trial.test": [b"v=DMARC1; p=reject; " + tag], "_dmarc.bank.test": [b"v=DMARC1; p=reject"]}
    message = Mock(fields=(), headers=Mock(all=lambda _: ["a@trial.test, b@bank.test"]))
    evidence = MessageEvidence(Mock(organizational=str), message, Mock(text=zone.get))
    assert evidence.check_dmarc(MethodResult("spf", "none"), []).policy == DmarcPolicy("reject", "reject")
