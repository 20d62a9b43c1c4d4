"""Compares the reader of MIME parameters with Python's `email` package."""

import email
import email.policy
import string
from email.message import EmailMessage

import pytest
from hypothesis import given
from hypothesis import strategies as st

from smtp_edge.base.smtp.mime.mime_parameters import parse_media_type

VALUES = st.text(string.ascii_letters + " '()+_,-./:=;%*\"\\ä€", min_size=1, max_size=200).map(lambda text: f"x{text}x")


@pytest.mark.slow
@given(st.dictionaries(st.sampled_from(["boundary", "name", "charset"]), VALUES), st.integers(40, 998))
def test_parameters_that_email_writes_are_read_as_it_reads_them(parameters, width):
    message = EmailMessage(email.policy.SMTP.clone(max_line_length=width))
    message.add_header("Content-Type", "Multipart/Mixed", **parameters)
    field = message.policy.fold_binary("Content-Type", message["Content-Type"])
    theirs = email.message_from_bytes(field, policy=email.policy.SMTP)["Content-Type"]
    ours = parse_media_type(field.decode().partition(":")[2].replace("\r\n", ""))
    assert (ours.kind, ours.parameters) == (theirs.content_type, dict(theirs.params))


@pytest.mark.parametrize(
    "text",
    [
        'BOUNDARY = "ab" (a comment; boundary=x)',
        'name="; boundary=x"; boundary=ab',
        "boundary*1=b; boundary*0=a",
        "boundary*0*=us-ascii'en'%61; boundary*1=\"b\"",
        "boundary=ab; boundary=x",
    ],
)
def test_a_boundary_is_found_in_each_spelling(text):
    message = email.message_from_string(f"Content-Type: multipart/mixed; {text}\n\n", policy=email.policy.SMTP)
    assert parse_media_type(f"multipart/mixed; {text}").boundary == message["Content-Type"].params["boundary"] == "ab"


@given(st.text("a0*'\"\\();=% \x00ä", max_size=40))
def test_no_later_text_hides_a_boundary(text):
    assert parse_media_type(f"multipart/mixed; boundary=b; {text}").boundary == "b"
