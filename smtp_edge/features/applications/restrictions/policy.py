"""A client for policy services such as postgrey, by the protocol of Postfix's SMTPD_POLICY_README.

A request and its answer are lines of `name=value`, followed by an empty line. Each request has its own connection, so
that a late answer can never be taken for the answer to another request.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Mapping
from dataclasses import dataclass

from smtp_edge.config.values.endpoints import Endpoint

ANSWER_BYTES_MAX = 64 * 1024
_CONTROL = re.compile(r"[\x00-\x1f\x7f]")


class PolicyFailure(Exception):
    """A policy service cannot be reached, or has not given a complete answer in time."""


@dataclass(frozen=True, slots=True)
class PolicyService:
    """The address of a policy service: the path of a Unix socket, or a host and port."""

    address: str | Endpoint

    @classmethod
    def parse(cls, text: str) -> PolicyService:
        """Parse `inet:HOST:PORT` or `unix:/PATH`. Raises ValueError."""
        kind, _, rest = text.partition(":")
        if kind == "unix" and rest.startswith("/"):
            return cls(rest)
        if kind == "inet" and (endpoint := Endpoint.parse(rest)).host and endpoint.port:
            return cls(endpoint)
        raise ValueError(f"{text!r} is not a policy service such as inet:127.0.0.1:10023 or unix:/run/policy.sock")

    async def ask(self, attributes: Mapping[str, object], timeout_s: float) -> str:
        """Send a request, and return the action of the answer. Raises PolicyFailure."""
        try:
            async with asyncio.timeout(timeout_s):
                reader, writer = await self._connect()
                try:
                    writer.write(build_request(attributes))
                    return parse_answer(await reader.readuntil(b"\n\n"))
                finally:
                    writer.transport.abort()
        except (OSError, EOFError, asyncio.LimitOverrunError) as error:  # TimeoutError is an OSError
            raise PolicyFailure(f"{self.address}: {str(error) or 'no answer in time'}") from error

    async def _connect(self) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        if isinstance(self.address, str):
            return await asyncio.open_unix_connection(self.address, limit=ANSWER_BYTES_MAX)
        return await asyncio.open_connection(self.address.host, self.address.port, limit=ANSWER_BYTES_MAX)


def build_request(attributes: Mapping[str, object]) -> bytes:
    """Build a request. A control character in a value becomes `?`, so that the value cannot add an attribute."""
    lines = [f"{name}={_CONTROL.sub('?', str(value))}\n" for name, value in attributes.items()]
    return "".join(["request=smtpd_access_policy\n", *lines, "\n"]).encode("utf-8", "replace")


def parse_answer(answer: bytes) -> str:
    """Return the action of an answer. As in Postfix, an empty one means OK. Raises PolicyFailure if there is none."""
    for line in answer.decode("utf-8", "replace").split("\n"):
        if line.startswith("action="):
            return line.removeprefix("action=").strip() or "OK"
    raise PolicyFailure("the answer has no action")
