"""Files of the `archive` sink give up their envelope, and are found by what the history knows of their message."""

from datetime import UTC, datetime
from types import SimpleNamespace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from smtp_edge.cli.mail.find_archived import _list_delivered
from smtp_edge.envelope import Origin
from smtp_edge.features.builtin_sinks.archive import envelope_fields
from smtp_edge.tools.archive_files import ArchivedEnvelope, ArchiveFolder, split_file
lazy from smtpmesh.admin.v1 import admin_pb2 as pb

ADDRESSES = st.text("aü'+- >:", min_size=1).map('"{}"@a.test'.format)
MESSAGE = b"Return-Path: <own@a.test>\r\nSubject: a\r\n\r\nX-Envelope-To: text@a.test\r\n"


@given(st.builds(Origin, ADDRESSES, ADDRESSES, st.tuples(st.text("a,= %", min_size=1)), st.booleans()))
def test_the_origin_is_read_as_it_was_written_and_is_no_part_of_the_message(origin):
    envelope = SimpleNamespace(sender="", recipients=[SimpleNamespace(address="a@b.test")])
    content = envelope_fields(SimpleNamespace(envelope=envelope, stranger=False, origin=origin)) + MESSAGE
    assert split_file(content)[1:] == (origin, MESSAGE)


@given(ADDRESSES | st.just(""), st.lists(ADDRESSES, min_size=1))
def test_the_envelope_is_read_as_the_sink_has_written_it(sender, recipients):
    envelope = SimpleNamespace(sender=sender, recipients=[SimpleNamespace(address=to) for to in recipients])
    content = (
        envelope_fields(SimpleNamespace(envelope=envelope, stranger=False, origin=Origin(envelope.sender))) + MESSAGE
    )
    assert split_file(content) == (ArchivedEnvelope(sender, tuple(recipients)), None, MESSAGE)


@given(
    st.lists(st.sampled_from([b"X-Envelope-To: blind", b"x-envelope-to : a,\n blind", b"Return-Path: <>", b"To: a"]))
)
def test_no_field_of_the_envelope_is_left_in_a_header(lines):
    assert b"blind" not in split_file(b"\xef\xbb\xbf" + b"\n".join([*lines, b"", b"Text"]))[2]


@pytest.mark.parametrize("start", [b"\n", b"\r\n", b" \r\n\r\n", b"\xef\xbb\xbf\r\n"])
def test_empty_lines_before_the_envelope_do_not_turn_it_into_text(start):
    content = start + b"X-Envelope-To: blind\r\nReturn-Path: <sue>\r\n" + MESSAGE
    assert split_file(content) == (ArchivedEnvelope("sue", ("blind",)), None, MESSAGE)


def test_a_message_without_a_header_keeps_its_empty_line():
    assert split_file(b"\r\nCode: 4711\r\n") == (None, None, b"\r\nCode: 4711\r\n")


def test_the_last_matching_file_before_the_acceptance_is_taken_once(tmp_path):
    files = {
        "01/04/230000.000000-a": ("ann", "<1>"),
        "01/04/235958.000000-a": ("ann", "<1>"),
        "01/04/235959.000000-a": ("ann", "<1>"),
        "01/05/000000.100000-a": ("bob", "<1>"),
        "01/05/000000.200000-a": ("ann", "<2>"),
        "01/05/000002.000000-a": ("ann", "<1>"),
    }
    for name, (to, message_id) in files.items():
        path = tmp_path / f"2027/{name}.eml"
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(f"X-Envelope-To: {to}\r\nReturn-Path: <sue>\r\nMessage-ID: {message_id}\r\n\r\n")
    archive = ArchiveFolder(tmp_path)
    at = datetime(2027, 1, 5, 0, 0, 1, tzinfo=UTC)
    assert archive.take(at, "<1>", "other", ["ann"]) is None
    taken = [archive.take(at, "<1>", "sue", ["Ann"]) for _ in range(3)]
    assert [path and path.name[:6] for path in taken] == ["235959", "235958", None]


@pytest.mark.parametrize(
    ("second", "listed"),
    [
        ({}, ["ann"]),
        ({"delay_s": 20}, ["ann", "bob"]),
        ({"reply": "250 one"}, ["ann", "bob"]),
        ({"delay_s": 20, "hop": "host:b"}, ["ann"]),
        ({"delay_s": 20, "status": "bounced-later"}, ["ann"]),
    ],
)
def test_only_what_the_host_has_taken_in_the_period_is_listed(second, listed):
    first = {"status": "delivered", "hop": "host:a", "recipients": ["ann"], "reply": "250 one", "delay_s": 15}
    later = first | {"recipients": ["bob"], "reply": "250 two", "delay_s": 900} | second
    record = pb.MailRecord(received_at="1970-01-01T00:00:00Z", outcomes=[first, later])
    assert list(_list_delivered([record], pb.MailFilter(exits=["A"], since_unix_s=10, until_unix_s=610))) == listed
