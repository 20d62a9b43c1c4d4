"""A server on a free loopback port that plays the four providers' APIs and a token endpoint, and fails on request.

It shares no code with the relay. Like Graph and Gmail, it finds their recipients by parsing the header.
"""

import base64
import email
import email.utils
import json
import ssl
import threading
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

KEYS = {
    "ses": 'region = "eu-west-1"\naws_credentials_file = "{folder}/ses.keys"',
    "mailgun": 'domain = "mg.demo.test"\npassword_file = "{folder}/secret"',
    "graph": 'user = "relay@demo.test"\noauth = "login"',
    "gmail": 'user = "relay@demo.test"\noauth = "login"',
}
SECTIONS = """
[[smart_host]]
name = "api"
protocol = "{protocol}"
url = "{url}"
{keys}

[[oauth]]
name = "login"
token_url = "{url}/token"
client_id = "relay"
client_secret_file = "{folder}/secret"
"""


@dataclass(frozen=True)
class Fault:
    """What the server does instead of confirming a message. With the status 0 it closes the connection."""

    status: int
    body: object = ""
    headers: Mapping[str, str] = field(default_factory=dict)
    sends: bool = False
    """Whether the message is sent all the same."""


@dataclass(frozen=True)
class Call:
    """A request to send a message."""

    path: str
    headers: Mapping[str, str]
    recipients: list[str]
    content: bytes
    at: float


class Provider:
    """The server. `decide` may return a fault for each message; by default it takes the next one from `faults`."""

    def __init__(self, context: ssl.SSLContext | None = None) -> None:
        self.calls: list[Call] = []
        self.sent: list[Call] = []
        self.faults: list[Fault | None] = []
        self.decide: Callable[[Call], Fault | None] = lambda _: self.faults.pop(0) if self.faults else None
        self.account = Fault(403, {"message": "not authorized"}, {"x-amzn-ErrorType": "AccessDeniedException"})
        self.tokens_count, self.expired = 0, set()
        self.lock = threading.Lock()
        self._server = _Server(("127.0.0.1", 0), _Handler)
        self._server.provider = self
        if context is not None:
            self._server.socket = context.wrap_socket(self._server.socket, server_side=True)
        self.url = f"{'https' if context else 'http'}://127.0.0.1:{self._server.server_address[1]}"

    def __enter__(self) -> Provider:
        threading.Thread(target=self._server.serve_forever, args=(0.01,), daemon=True).start()
        return self

    def __exit__(self, *_: object) -> None:
        self._server.shutdown()
        self._server.server_close()

    def configure(self, protocol: str, folder: Path, more: str = "") -> str:
        """Write dummy keys into a folder, and return the sections of an exit named `api` that leads to this server."""
        (folder / "secret").write_text("dummy-secret\n")
        (folder / "ses.keys").write_text("[default]\naws_access_key_id = AKID\naws_secret_access_key = dummy-secret\n")
        keys = f"{KEYS[protocol].format(folder=folder)}\n{more}"
        return SECTIONS.format(protocol=protocol, url=self.url, keys=keys, folder=folder)

    def expire_token(self) -> None:
        """Refuse the latest access token from now on."""
        self.expired.add(f"Bearer token-{self.tokens_count}")

    def respond(self, path: str, headers: Mapping[str, str], body: bytes) -> Fault:
        """Return the response to a POST request."""
        if path == "/token":
            self.tokens_count += 1
            return Fault(200, {"access_token": f"token-{self.tokens_count}", "expires_in": 3600})
        call = Call(path, headers, *_unpack(path, headers, body), time.monotonic())
        self.calls.append(call)
        if headers["authorization"] in self.expired:
            return Fault(401, {"error": {"code": "InvalidAuthenticationToken", "message": "The token is expired."}})
        fault = self.decide(call)
        if fault is None or fault.sends:
            self.sent.append(call)
        name = f"provider-id-{len(self.sent)}"
        return fault or (Fault(202) if path.endswith("/sendMail") else Fault(200, {"MessageId": name, "id": name}))


def _unpack(path: str, headers: Mapping[str, str], body: bytes) -> tuple[list[str], bytes]:
    if path.endswith("/outbound-emails"):
        request = json.loads(body)
        return request["Destination"]["ToAddresses"], base64.b64decode(request["Content"]["Raw"]["Data"])
    if path.endswith("/messages.mime"):
        parts = body.split(b"\r\n--" + headers["content-type"].partition("boundary=")[2].encode())[:-1]
        *to, content = [part.partition(b"\r\n\r\n")[2] for part in parts]
        return [address.decode() for address in to], content
    content = base64.b64decode(body) if path.endswith("/sendMail") else body
    header = email.message_from_bytes(content.partition(b"\r\n\r\n")[0])
    fields = [value for name in ("to", "cc", "bcc") for value in header.get_all(name, [])]
    return [address for _, address in email.utils.getaddresses(fields) if address], content


class _Server(ThreadingHTTPServer):
    request_queue_size = 128
    provider: Provider

    def handle_error(self, *_: Any) -> None:
        """Say nothing about clients that hang up."""


class _Handler(BaseHTTPRequestHandler):
    protocol_version, disable_nagle_algorithm = "HTTP/1.1", True
    server: _Server

    def do_HEAD(self) -> None:
        self._write(Fault(404))

    def do_GET(self) -> None:
        self._write(self.server.provider.account)

    def do_POST(self) -> None:
        headers = {name.lower(): value for name, value in self.headers.items()}
        body, response = self.rfile.read(int(headers["content-length"])), Fault(0)
        if len(body) == int(headers["content-length"]):
            with self.server.provider.lock:
                response = self.server.provider.respond(self.path, headers, body)
        self._write(response)

    def _write(self, response: Fault) -> None:
        if not response.status:
            self.close_connection = True
            return
        body = (response.body if isinstance(response.body, str) else json.dumps(response.body)).encode()
        self.send_response(response.status)
        for name, value in {**response.headers, "Content-Length": str(len(body))}.items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_: Any) -> None:
        """Keep the output of tests clean."""
