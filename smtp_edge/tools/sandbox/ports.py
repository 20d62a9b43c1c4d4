"""Opens the ports of a sandbox as its options say.

This module is quick to import, so the ports are open long before the cluster is ready, and early clients wait there.
"""

import contextlib
import os
import socket
from collections.abc import Collection, Mapping

from smtp_edge.base.monitoring.error_text import ExplainedError
from smtp_edge.config.values.endpoints import Endpoint

USUAL_ADDRESS = Endpoint("127.0.0.1", 2525)


class Ports:
    """The listening sockets of a sandbox, which `stack` closes. The constructor raises ExplainedError."""

    def __init__(
        self, stack: contextlib.ExitStack, listen: Endpoint | None, console_port: int, listener_ports: Mapping[str, int]
    ) -> None:
        """Without `listen`, the general address is `USUAL_ADDRESS`, or any free port while that is in use."""
        self._stack = stack
        self._base = listen or USUAL_ADDRESS
        self.listeners = {name: self._open_listener(port) for name, port in listener_ports.items()}
        self.general = self._open(listen, "--listen") if listen else self._open_usual()
        self.is_moved = listen is None and get_address(self.general) != USUAL_ADDRESS
        self.of_nodes: dict[tuple[str, str], socket.socket] = {}
        """The ports that lead to one node, by node and listener. Without one, clients use the node's own port."""
        console = self._base if self._base.is_wildcard else USUAL_ADDRESS
        self.console = self._open(console.with_port(console_port), "--console-port")

    def complete_listeners(self, names: Collection[str], nodes: Collection[str]) -> None:
        """Give a free port to each of the cluster's listeners that has none. Raises ExplainedError.

        The nodes listen on loopback, so each gets ports of its own too if other machines can reach the sandbox.
        """
        of_nodes = {f"{node}/{name}": (node, name) for node in nodes for name in names}
        known = [*names, *of_nodes]
        fixed = self.listeners
        for name in fixed:
            if name not in known:
                raise ExplainedError(f"--listener-port: there is no listener {name!r}; there are: {', '.join(known)}")
        self.listeners = {name: fixed.get(name) or self._open_listener(0) for name in names}
        for name, key in of_nodes.items():
            if name in fixed or not self._base.is_local:
                self.of_nodes[key] = fixed.get(name) or self._open_listener(0)

    def _open_listener(self, port: int) -> socket.socket:
        return self._open(self._base.with_port(port), "--listener-port")

    def _open_usual(self) -> socket.socket:
        with contextlib.suppress(ExplainedError):
            return self._open(USUAL_ADDRESS, "--listen")
        return self._open(USUAL_ADDRESS.with_port(0), "--listen")

    def _open(self, wanted: Endpoint, option: str) -> socket.socket:
        family = socket.AF_INET6 if ":" in wanted.host else socket.AF_INET
        try:
            listening = socket.create_server((wanted.host, wanted.port), family=family)
        except OSError as error:
            reason = os.strerror(error.errno or 0)
            raise ExplainedError(f"cannot listen on {wanted}: {reason}; choose another address with {option}") from None
        listening.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)  # asyncio sets it only on its own sockets
        return self._stack.enter_context(listening)


def get_address(listening: socket.socket) -> Endpoint:
    return Endpoint(*listening.getsockname()[:2])
