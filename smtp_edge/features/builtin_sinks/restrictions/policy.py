"""A client for policy services such as postgrey, by the protocol of Postfix's SMTPD_POLICY_README.

A request and its answer are lines of `name=value`, followed by an empty line. Each request has its own connection, so
that a late answer can never be taken for the answer to another request.
"""

import asyncio
import math
import re
from collections.abc import Mapping

from smtp_edge.base.runtime.outside_server import Address, OutsideServer, ServerOut
from smtp_edge.config.values.endpoints import Endpoint

ANSWER_BYTES_MAX = 64 * 1024
_CONTROL = re.compile(r"[\x00-\x1f\x7f]")
_PROBE = {"protocol_state": "CONNECT", "client_address": "127.0.0.1", "client_name": "localhost"}
"""A request without a sender or recipient, so that the service counts nothing."""


class PolicyService:
    """A policy service at `inet:HOST:PORT` or `unix:/PATH`. Raises ValueError."""

    def __init__(self, text: str) -> None:
        kind, _, rest = text.partition(":")
        self._address: Address
        if kind == "unix" and rest.startswith("/"):
            self._address = rest
        elif kind == "inet" and (endpoint := Endpoint.parse(rest)).host and endpoint.port:
            self._address = endpoint.host, endpoint.port
        else:
            raise ValueError(f"{text!r} is not a policy service such as inet:127.0.0.1:10023 or unix:/run/policy.sock")
        name = f"the policy service at {text}"
        errors = (asyncio.LimitOverrunError,)
        self.server = OutsideServer(name, math.inf, probe=lambda: self._exchange(_PROBE), errors=errors)

    async def ask(self, attributes: Mapping[str, object]) -> str:
        """Send a request, and return the action of the answer. Raises ServerOut."""
        async with self.server.call():
            return await self._exchange(attributes)

    async def _exchange(self, attributes: Mapping[str, object]) -> str:
        reader, writer = await self.server.open_stream(self._address, ANSWER_BYTES_MAX)
        try:
            writer.write(build_request(attributes))
            return parse_answer(await reader.readuntil(b"\n\n"))
        finally:
            writer.transport.abort()


def build_request(attributes: Mapping[str, object]) -> bytes:
    """Build a request. A control character in a value becomes `?`, so that the value cannot add an attribute."""
    lines = [f"{name}={_CONTROL.sub('?', str(value))}\n" for name, value in attributes.items()]
    return "".join(["request=smtpd_access_policy\n", *lines, "\n"]).encode("utf-8", "replace")


def parse_answer(answer: bytes) -> str:
    """Return the action of an answer. As in Postfix, an empty one means OK. Raises ServerOut if there is none."""
    for line in answer.decode("utf-8", "replace").split("\n"):
        if line.startswith("action="):
            return line.removeprefix("action=").strip() or "OK"
    raise ServerOut("the answer has no action")
