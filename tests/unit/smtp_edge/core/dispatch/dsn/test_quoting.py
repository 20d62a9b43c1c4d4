"""A report quotes a message only on a way that the message itself may take."""

from dataclasses import replace

import pytest

from router.binding import Binding, BoundExit
from router.policy import RoutePolicy
from smtp_edge.core.dispatch.dsn.quoting import UNKNOWN_WAY, ReportWay, build_naming_header, may_quote
from smtp_edge.core.queue.restriction import UNRESTRICTED, Restriction
from smtp_edge.envelope import MailData
from tests.unit.smtp_edge.core.queue.builders import build_new

ENTRY = build_new().entry
EU = RoutePolicy(require_tags=("eu",))
NAMED = Restriction(binding=Binding((BoundExit("host:store"),)))
AVOIDED = Restriction(binding=Binding((BoundExit("host:safe"),), avoided=("host:cheap",)))


def by_hosts(*names: str) -> ReportWay:
    return ReportWay(hop_ids=frozenset(f"host:{name}" for name in names))


@pytest.mark.parametrize(
    ("restrictions", "way", "is_quoted"),
    [
        ([UNRESTRICTED], UNKNOWN_WAY, True),
        ([Restriction(RoutePolicy(above_bytes=10))], UNKNOWN_WAY, True),
        ([UNRESTRICTED, Restriction(EU)], by_hosts("safe"), False),
        ([Restriction(EU)], ReportWay(EU), True),
        ([NAMED], UNKNOWN_WAY, False),
        ([Restriction(binding=replace(NAMED.binding, by_recipient=True))], UNKNOWN_WAY, True),
        ([NAMED], by_hosts("store"), True),
        ([NAMED], by_hosts("store", "cheap"), False),
        ([AVOIDED], by_hosts("store"), True),
        ([AVOIDED], by_hosts("safe", "cheap"), False),
    ],
)
def test_the_way_of_a_report_must_keep_each_restriction(restrictions, way, is_quoted) -> None:
    assert may_quote(ENTRY, restrictions, way) is is_quoted


def test_mail_that_demands_tls_is_never_quoted() -> None:
    assert not may_quote(ENTRY.but(envelope=replace(ENTRY.envelope, requiretls=True)), [])
    assert not may_quote(ENTRY.but(data=MailData(0, header=b"X-Mailgun-Require-TLS: True\r\n\r\n")), [])


def test_other_mail_is_named_by_its_id_and_date() -> None:
    header = b"Subject: secret\r\n Date: secret\r\nMessage-Id:\r\n <1@example.org>\r\nDate: today\r\nTo: ann\r\n\r\n"
    entry = ENTRY.but(data=MailData(0, header=header), received_field=b"")
    assert build_naming_header(entry) == b"Message-Id:\r\n <1@example.org>\r\nDate: today\r\n\r\n"
