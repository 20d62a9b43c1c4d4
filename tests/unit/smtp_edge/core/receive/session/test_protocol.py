"""The state of a session."""

from dataclasses import fields, replace

from smtp_edge.core.receive.session.protocol import _amend
from smtp_edge.envelope import Client


def test_an_amended_client_keeps_every_other_field() -> None:
    client = Client(**{field.name: field.name for field in fields(Client)})
    assert _amend(client, "a.test", "ESMTP") == replace(client, helo="a.test", protocol="ESMTP")
