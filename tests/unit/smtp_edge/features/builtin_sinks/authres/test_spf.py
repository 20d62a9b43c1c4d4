"""SPF by the rules of RFC 7208, with a zone in place of the DNS."""

from typing import cast

import dns.rdata
import pytest

from smtp_edge.base.dns.answer import LookupFailed, Records
from smtp_edge.base.dns.reading import convert_record
from smtp_edge.features.builtin_sinks.authres.lookups import Lookups
from smtp_edge.features.builtin_sinks.authres.spf_check import check_spf

MANY = range(11)
ZONE = f"""\
a.test TXT "v=spf1 ip4:192.0.2.0/24" " -all"
a.test TXT "another=1"
two.test TXT "v=spf1 -all"
two.test TXT "v=spf1 +all"
ten.test TXT "v=spf10 -all"
upper.test TXT "V=SPF1 IP4:192.0.2.1 -ALL"
error.test TXT "v=spf1 +all foo:bar"
include.test TXT "v=spf1 include:a.test ~all"
include-none.test TXT "v=spf1 include:none.test -all"
include-broken.test TXT "v=spf1 include:broken.test -all"
redirect.test TXT "v=spf1 redirect=a.test"
redirect-all.test TXT "v=spf1 redirect=a.test ?all"
empty.test TXT "v=spf1"
six.test TXT "v=spf1 a/24//64 -all"
six.test AAAA 2001:db8::1
macro.test TXT "v=spf1 exists:%{{ir}}.%{{l}}.%{{d}} -all"
1.2.0.192.sue.macro.test A 127.0.0.2
void.test TXT "v=spf1 a:x1.test a:x2.test a:x3.test -all"
many.test TXT "v=spf1 {" ".join(f"a:y{number}.test" for number in MANY)} -all"
mx.test TXT "v=spf1 mx -all"
helo.test TXT "v=spf1 a -all"
helo.test A 192.0.2.1
xn--bcher-kva.test TXT "v=spf1 +all"
"""
RECORDS = [line.split(" ", 2) for line in ZONE.splitlines()]
RECORDS += [[f"y{number}.test", "A", "198.51.100.1"] for number in MANY]
RECORDS += [["mx.test", "MX", f"10 y{number}.test."] for number in MANY]


class Zone:
    def ask(self, name: str, kind: str) -> Records:
        if name == "broken.test":
            raise LookupFailed("SERVFAIL")
        texts = [text for owner, its_kind, text in RECORDS if (owner, its_kind) == (name.lower(), kind)]
        return tuple(convert_record(dns.rdata.from_text("IN", kind, text)) for text in texts)


@pytest.mark.parametrize(
    ("sender", "client", "result"),
    [
        ("s@a.test", "192.0.2.1", "pass"),
        ("s@a.test", "::ffff:192.0.2.1", "pass"),
        ("s@a.test", "198.51.100.9", "fail"),
        ("s@A.Test.", "192.0.2.1", "pass"),
        ('"a@b"@a.test', "192.0.2.1", "pass"),
        ("s@b\u00fccher.test", "192.0.2.1", "pass"),
        ("s@two.test", "192.0.2.1", "permerror"),
        ("s@ten.test", "192.0.2.1", "none"),
        ("s@none.test", "192.0.2.1", "none"),
        ("s@localhost", "192.0.2.1", "none"),
        (f"s@{'x' * 64}.test", "192.0.2.1", "none"),
        ("s@upper.test", "192.0.2.1", "pass"),
        ("s@error.test", "192.0.2.1", "permerror"),
        ("s@include.test", "192.0.2.1", "pass"),
        ("s@include.test", "198.51.100.9", "softfail"),
        ("s@include-none.test", "192.0.2.1", "permerror"),
        ("s@include-broken.test", "192.0.2.1", "temperror"),
        ("s@broken.test", "192.0.2.1", "temperror"),
        ("s@redirect.test", "192.0.2.1", "pass"),
        ("s@redirect-all.test", "198.51.100.9", "neutral"),
        ("s@empty.test", "192.0.2.1", "neutral"),
        ("s@six.test", "2001:db8::99", "pass"),
        ("s@six.test", "2001:db9::99", "fail"),
        ("sue@macro.test", "192.0.2.1", "pass"),
        ("tom@macro.test", "192.0.2.1", "fail"),
        ("s@void.test", "192.0.2.1", "permerror"),
        ("s@many.test", "192.0.2.1", "permerror"),
        ("s@mx.test", "192.0.2.1", "permerror"),
        ("", "192.0.2.1", "pass"),
    ],
)
def test_the_result_is_that_of_the_standard(sender: str, client: str, result: str) -> None:
    assert check_spf(cast(Lookups, Zone()), client, sender, "helo.test", "rx.test").result == result
