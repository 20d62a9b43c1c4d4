"""A smart host that is the node itself is an error, and so is an author of bounces that is not one mailbox."""

import socket
from typing import Any

import pytest

from smtp_edge.config.checks.configuration import find_problems, find_warnings
from smtp_edge.config.sections.listeners import ListenerSettings
from smtp_edge.config.settings import DsnSettings, NodeSettings, RouteSettings, Settings, SmartHostSettings


def find_keys(host: str, port: int, listen: str, *routes: RouteSettings, **sections: Any) -> list[str]:
    settings = Settings(
        node=NodeSettings(name="relay"),
        listener=(ListenerSettings(name="in", listen=listen), ListenerSettings(name="other", listen="127.0.0.1:26")),
        smart_host=(SmartHostSettings(name="h", host=host, port=port),),
        route=routes or (RouteSettings(("h",)),),
        **sections,
    )
    return [problem.key for problem in find_problems(settings, files=False)]


@pytest.mark.parametrize(
    ("host", "port", "listen", "loops"),
    [
        ("192.0.2.1", 25, "192.0.2.1:25", True),
        ("localhost", 25, "127.0.0.1:25", True),
        ("LocalHost.", 25, "127.0.0.1:25", True),
        ("127.0.0.2", 25, "0.0.0.0:25", True),
        ("::ffff:127.0.0.1", 25, "127.0.0.1:25", True),
        ("::ffff:127.0.0.2", 25, "0.0.0.0:25", True),
        ("::1", 25, "[::]:25", True),
        ("127.0.0.1", 587, "0.0.0.0:25", False),
        ("127.0.0.2", 25, "127.0.0.1:25", False),
        ("localhost", 25, "192.0.2.1:25", False),
        ("192.0.2.2", 25, "0.0.0.0:25", False),
    ],
)
def test_a_smart_host_at_the_address_of_a_listener_is_an_error(host: str, port: int, listen: str, loops: bool) -> None:
    assert find_keys(host, port, listen) == ["smart_host[0].host"] * loops


@pytest.mark.parametrize(
    ("hostname", "host", "port", "warns"),
    [
        ("relay.test", "Relay.test.", 25, True),
        ("", socket.gethostname(), 25, socket.gethostname() != "localhost"),
        ("relay.test", "relay.test", 587, False),
        ("relay.test", "other.test", 25, False),
        ("", "", 25, False),  # a sink, a socket or an API has no host
    ],
)
def test_a_smart_host_with_the_name_of_the_node_gets_a_warning(
    hostname: str, host: str, port: int, warns: bool
) -> None:
    settings = Settings(
        node=NodeSettings(name="relay", hostname=hostname),
        listener=(ListenerSettings(name="in", listen="0.0.0.0:25"),),
        smart_host=(SmartHostSettings(name="h", host=host, port=port),),
        route=(RouteSettings(("h",)),),
    )
    assert any("own name" in text for text in find_warnings(settings)) == warns


@pytest.mark.parametrize(("inner", "others", "loops"), [("other", "mx", False), ("in", "mx", True)])
def test_a_route_may_lead_to_a_listener_whose_mail_goes_elsewhere(inner: str, others: str, loops: bool) -> None:
    routes = RouteSettings(("h",), "inner", listeners=(inner,)), RouteSettings((others,))
    assert find_keys("127.0.0.1", 25, "127.0.0.1:25", *routes) == ["smart_host[0].host"] * loops


@pytest.mark.parametrize(
    ("author", "is_valid"),
    [
        ("noreply@example.org", True),
        ('"Relay, the" <noreply@example.org>', True),
        ("Mail delivery <noreply@example.org>", True),
        ("postmaster", False),
        ("a@example.org, b@example.org", False),
        ("a@example.org\r\nBcc:b", False),
    ],
)
def test_the_author_of_bounces_is_one_mailbox(author: str, is_valid: bool) -> None:
    assert find_keys("h.test", 25, "127.0.0.1:25", dsn=DsnSettings(author=author)) == ["dsn.author"] * (not is_valid)
