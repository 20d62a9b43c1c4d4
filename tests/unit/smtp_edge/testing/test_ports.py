"""Ports that are chosen now and bound later."""

import socket

import pytest

from smtp_edge.testing import ports
from smtp_edge.testing.errors import ClusterError
from smtp_edge.testing.ports import find_port, find_ports


def test_a_port_is_not_chosen_again_although_nobody_listens_yet(monkeypatch: pytest.MonkeyPatch) -> None:
    port = find_port(set())
    monkeypatch.setattr(ports, "PORTS", range(port, port + 1))
    with pytest.raises(ClusterError, match="no free port"):
        find_port(set())
    socket.create_server(("127.0.0.1", port)).close()


def test_no_port_of_a_row_is_chosen_again(monkeypatch: pytest.MonkeyPatch) -> None:
    first = find_ports(3)
    monkeypatch.setattr(ports, "PORTS", range(first, first + 3))
    with pytest.raises(ClusterError, match="no free port"):
        find_port(set())
