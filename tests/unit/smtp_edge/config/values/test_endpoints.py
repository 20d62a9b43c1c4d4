"""Endpoints: what their parser accepts, and which of them other machines can reach."""

import pytest

from smtp_edge.config.values.endpoints import Endpoint, find_advertised, find_fault, needs_certificates


@pytest.mark.parametrize(
    ("text", "endpoint"),
    [
        ("192.0.2.1:25", Endpoint("192.0.2.1", 25)),
        ("relay.example.org:0", Endpoint("relay.example.org", 0)),
        ("[2001:db8::1]:65535", Endpoint("2001:db8::1", 65535)),
        ("unix:/run/admin.sock", Endpoint(path="/run/admin.sock")),
    ],
)
def test_an_endpoint_is_written_as_it_was_read(text: str, endpoint: Endpoint) -> None:
    assert Endpoint.parse(text) == endpoint
    assert str(endpoint) == text


@pytest.mark.parametrize(
    ("text", "explanation"),
    [
        ("", "'' is not HOST:PORT"),
        ("relay", "'relay' is not HOST:PORT"),
        ("relay:", "'relay:' is not HOST:PORT"),
        (":25", "':25' is not HOST:PORT"),
        ("relay:-1", "'relay:-1' is not HOST:PORT"),
        ("relay:²", "'relay:²' is not HOST:PORT"),
        ("relay:65536", "'relay:65536': 65536 is no port; ports end at 65535"),
        ("::1:25", "'::1:25' is not HOST:PORT; an IPv6 address stands in brackets: [2001:db8::1]:25"),
        ("[relay]:25", "'[relay]:25' is not HOST:PORT; an IPv6 address stands in brackets: [2001:db8::1]:25"),
        ("unix:", "'unix:' names no path"),
    ],
)
def test_an_invalid_endpoint_is_refused_with_an_explanation(text: str, explanation: str) -> None:
    with pytest.raises(ValueError) as caught:
        Endpoint.parse(text)
    assert str(caught.value) == explanation
    assert Endpoint.find(text) is None


@pytest.mark.parametrize("text", ["::1", "[::1]", "[::1]:53"])
def test_with_a_default_port_an_address_may_stand_alone(text: str) -> None:
    assert Endpoint.parse(text, default_port=53) == Endpoint("::1", 53)


@pytest.mark.parametrize(
    ("host", "local"),
    [("127.0.0.1", True), ("127.9.9.9", True), ("[::1]", True), ("localhost", True), ("0.0.0.0", False),
     ("[::]", False), ("192.0.2.1", False), ("relay.example", False), ("127.0.0.1.example", False)],
)  # fmt: skip
def test_only_loopback_is_local(host: str, local: bool) -> None:
    assert Endpoint.parse(f"{host}:1").is_local is local
    assert needs_certificates(f"{host}:1") is not local


@pytest.mark.parametrize(
    ("listen", "dialled"),
    [("0.0.0.0:25", "127.0.0.1:25"), ("[::]:25", "[::1]:25"), ("192.0.2.1:25", "192.0.2.1:25"), ("unix:a", "unix:a")],
)
def test_a_wildcard_is_dialled_at_loopback(listen: str, dialled: str) -> None:
    assert str(Endpoint.parse(listen).dialled_locally()) == dialled


@pytest.mark.parametrize("address", ["", "unix:", "host", "host:", ":1", "host:0", "host:65536", "host:x", "h:-1"])
def test_an_address_that_cannot_be_dialled_has_a_fault(address: str) -> None:
    assert find_fault(address)


@pytest.mark.parametrize(
    ("listen", "advertise", "expected"),
    [
        ("unix:admin.sock", "", ""),
        ("127.0.0.1:7947", "", ""),
        ("192.0.2.1:7947", "", "192.0.2.1:7947"),
        ("0.0.0.0:7947", "", ""),
        ("[::]:7947", "", ""),
        ("0.0.0.0:7947", "relay.example:7947", "relay.example:7947"),
    ],
)
def test_an_admin_service_is_advertised_only_where_others_can_reach_it(
    listen: str, advertise: str, expected: str
) -> None:
    assert find_advertised(listen, advertise) == expected
