"""Serves the sandbox's calls as `POST sandbox/COMMAND`, behind the gate of its console.

The body is a JSON object with the arguments, or empty. The answer is the object that the command prints with --json.
"""

from collections.abc import Collection
from http import HTTPStatus

import msgspec
from aiohttp import web

from smtp_edge.config.values.networks import parse_address
from smtp_edge.tools.sandbox.arguments import CALLS
from smtp_edge.tools.sandbox.calls import Calls
from smtp_edge.tools.web.access import TokenGate
from smtp_edge.tools.web.server import HEADERS

PATH = "sandbox/{command}"
METHODS = {method.replace("_", "-"): method for method in CALLS}
"""The name of each call, by the name of its command."""
READING = ("info", "mail")
"""The commands that change nothing, and so also take GET."""
BODY_BYTES_MAX = 64 * 1024


class SandboxGate(TokenGate):
    """Also admits requests for the listed `hosts` and for IP addresses, which DNS rebinding cannot bring about."""

    def __init__(self, token: str, hosts: Collection[str]) -> None:
        super().__init__(token, read_only=False)
        self._hosts = {"localhost", *hosts}

    def check_host(self, host: str) -> None:
        if host.lower().removesuffix(".") not in self._hosts and parse_address(host) is None:
            raise web.HTTPForbidden(text="the sandbox needs this host name in --allow-host or SMTPMESH_SANDBOX_HOSTS")


async def answer_request(calls: Calls, request: web.Request) -> web.Response:
    """Make the call that a request names. Any status but 200 comes with an `error`."""
    command = request.match_info["command"]
    if command not in METHODS:
        return _refuse(HTTPStatus.NOT_FOUND, f"there is no call {command!r}; there are: {', '.join(METHODS)}")
    allowed = ("GET", "POST") if command in READING else ("POST",)
    if request.method not in allowed:
        return _refuse(HTTPStatus.METHOD_NOT_ALLOWED, f"{command} needs POST", Allow=", ".join(allowed))
    if request.query:
        return _refuse(HTTPStatus.BAD_REQUEST, "arguments go into a JSON body, not into the URL")
    if request.body_exists and request.content_type != "application/json":
        return _refuse(HTTPStatus.UNSUPPORTED_MEDIA_TYPE, "the body needs the header Content-Type: application/json")
    try:
        arguments = msgspec.json.decode(await request.clone(client_max_size=BODY_BYTES_MAX).read() or b"{}")
    except web.HTTPRequestEntityTooLarge:
        return _refuse(HTTPStatus.REQUEST_ENTITY_TOO_LARGE, f"the body must be smaller than {BODY_BYTES_MAX} bytes")
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        return _refuse(HTTPStatus.BAD_REQUEST, f"the body is not valid: {error}")
    answer = await calls.answer(METHODS[command], arguments, request.url)
    if "error" in answer:
        return _refuse(HTTPStatus.BAD_REQUEST, answer["error"])
    return web.json_response(answer, headers=HEADERS)


def _refuse(status: HTTPStatus, text: str, **headers: str) -> web.Response:
    return web.json_response({"error": text}, status=status, headers=HEADERS | headers)
