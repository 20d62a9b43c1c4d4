"""Binds listening sockets, and turns failures into error messages that name the cause and the fix."""

import errno
import socket

from smtp_edge.config.values.endpoints import Endpoint


class ListenerError(Exception):
    """Raised when an SMTP listener cannot start. The message gives the reason, for the operator."""


def listen_on(listen: str, *, backlog: int, reuse_port: bool = False) -> socket.socket:
    """Return a socket that listens on `host:port`. Raises ListenerError.

    With `reuse_port`, other processes of this user can listen on the same address.
    """
    endpoint = parse_listen_address(listen)
    family = socket.AF_INET6 if ":" in endpoint.host else socket.AF_INET
    address = endpoint.host, endpoint.port
    try:
        return socket.create_server(address, family=family, backlog=backlog, reuse_port=reuse_port)
    except OSError as error:
        raise ListenerError(f"cannot listen on {listen}: {_explain(error)}") from error


def demand_free(listen: str) -> None:
    """Raise ListenerError if the address is in use or this process may not use it. No connection is accepted."""
    endpoint = parse_listen_address(listen)
    try:
        try_address(endpoint.host, endpoint.port)
    except OSError as error:
        raise ListenerError(f"cannot listen on {listen}: {_explain(error)}") from error


def is_missing(listen: str) -> bool:
    """Return True if this machine lacks the address now, but may get it later. Blocks while a name is resolved."""
    try:
        try_address(Endpoint.parse(listen).host, 0)
    except ValueError:
        return False
    except OSError as error:
        return error.errno in (errno.EADDRNOTAVAIL, socket.EAI_AGAIN)
    return False


def try_address(host: str, port: int) -> None:
    """Bind an address and release it again. Raises OSError."""
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    with socket.socket(family, socket.SOCK_STREAM) as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)  # ignore connections that have ended (TIME_WAIT)
        if family == socket.AF_INET6:
            probe.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
        probe.bind((host, port))


def parse_listen_address(text: str) -> Endpoint:
    """Parse `host:port` or `[v6]:port`. Raises ListenerError for anything else."""
    try:
        return Endpoint.parse(text)
    except ValueError as error:
        raise ListenerError(str(error)) from None


def _explain(error: OSError) -> str:
    """Return the reason why an address cannot be bound, with the fix if one is known."""
    match error.errno:
        case errno.EADDRINUSE:
            return "the port is in use; stop what listens there (`ss -ltnp` names it) or choose another port"
        case errno.EADDRNOTAVAIL:
            return "this machine does not have that address"
        case errno.EACCES:
            return "not permitted; ports below 1024 need root or CAP_NET_BIND_SERVICE"
        case _:
            return error.strerror or str(error)
