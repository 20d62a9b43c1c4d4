"""Signatures leave out what the providers replace, and `check-config` names the conflicts that remain."""

from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from msgspec.structs import replace

from smtp_edge.config.settings import NodeSettings, Settings, SinkSettings, SmartHostSettings
from smtp_edge.config.signing import complete_sinks
from smtp_edge.node.node import Node
from smtp_edge.setup.dkim import warn_of_providers
from smtp_edge.sinks.testing import ask
from tests.unit.smtp_edge.features.builtin_sinks.dkim_keys import write
from tests.unit.smtp_edge.node.worlds import build_world

SES = {"provider": "ses"}
BOTH = ["Date", "Message-ID"]


def signer(selector: str = "mesh", domain: str = "example.org", rule: str = "", **keys: Any) -> SinkSettings:
    return SinkSettings("dkim", rule=rule, with_={"domain": domain, "selector": selector, "key": "key.pem", **keys})


def configure(host: dict[str, Any], *sinks: SinkSettings) -> Settings:
    hosts = (SmartHostSettings(name="plain", host="192.0.2.25"), SmartHostSettings(name="out", **host))
    return Settings(NodeSettings(name="a"), smart_host=hosts, sink=sinks)


@pytest.mark.parametrize(
    ("host", "unsigned"),
    [
        (SES, BOTH),
        ({"protocol": "ses"}, BOTH),
        ({"host": "email-smtp.eu-west-1.amazonaws.com"}, BOTH),
        ({"elsewhere": True}, BOTH),
        ({"protocol": "gmail"}, ["Message-ID"]),
        ({"provider": "gmail"}, []),
        ({"provider": "postmark"}, ["Message-ID"]),
        ({"provider": "mailgun", "elsewhere": True}, []),
        ({"host": "smtp.example.net"}, []),
    ],
)
def test_by_default_the_fields_that_a_host_may_replace_are_unsigned(host: dict[str, Any], unsigned: list[str]) -> None:
    settings = configure(host, signer())
    assert complete_sinks(settings)[0].with_["unsigned"] == unsigned
    assert not list(warn_of_providers(settings))


def test_a_setting_that_signs_a_replaced_field_gets_a_warning() -> None:
    assert list(warn_of_providers(configure(SES, signer(unsigned=["message-id"])))) == [
        "smart host out replaces Date, which breaks the signatures of the sink dkim; add Date to its `unsigned`"
    ]


@pytest.mark.parametrize(
    ("host", "second", "is_conflict"),
    [
        (SES, signer("new"), True),
        (SES, signer(domain="news.example.org"), True),
        (SES, signer(), False),
        (SES, signer("new", "example.net"), False),
        (SES, signer("new", mail="originated"), False),
        (SES, signer("new", rule="listener=b"), False),
        ({"provider": "mailgun"}, signer("new"), False),
    ],
)
def test_two_keys_for_one_message_conflict_with_ses(
    host: dict[str, Any], second: SinkSettings, is_conflict: bool
) -> None:
    warnings = list(warn_of_providers(configure(host, signer(rule="listener=a"), second)))
    assert ["the sinks dkim and dkim-2 both sign" in text for text in warnings] == [True] * is_conflict


async def test_a_reload_that_only_adds_a_provider_changes_what_is_signed(tmp_path: Path) -> None:
    settings = configure(SES, signer(key=str(write(tmp_path, Ed25519PrivateKey.generate()))))
    before = replace(settings, node=NodeSettings(name="a", hostname="a.test", data_dir=tmp_path), smart_host=())
    node = Node(before, build_world())
    mail = b"From: sue@example.org\r\nDate: x\r\n\r\n"
    assert b"date:" in (await ask(node.sinks.configured_sinks[0].sink, mail)).content
    async with AsyncExitStack() as undo:
        sinks = await node._prepare_sinks(settings, undo)
        assert b"date:" not in (await ask(sinks.configured_sinks[0].sink, mail)).content
