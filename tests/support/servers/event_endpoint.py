"""An HTTP endpoint for delivery events, in a thread. The `standardwebhooks` library verifies what it has received."""

import base64
import json
import subprocess
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from smtp_edge.testing.ports import find_port
from tests.conftest import PEERS

LIBRARY = PEERS / "standardwebhooks" / "bin" / "python"
SECRET = "whsec_" + base64.b64encode(bytes(range(32))).decode()
VERIFY = """
import json, sys
from standardwebhooks.webhooks import Webhook
for header, body in json.load(sys.stdin):
    assert Webhook(sys.argv[1]).verify(body, header)["id"] == header["Webhook-Id"]
"""


class EventEndpoint:
    """Listens between `start` and `stop`. `answer` returns the HTTP status for an event."""

    def __init__(self, folder: Path) -> None:
        self.port, self.answer = find_port(set()), lambda event: 204
        self.events, self._requests, self._server = [], [], None
        (folder / "secret").write_text(SECRET + "\n")
        self.settings = f'[events]\nurl = "http://127.0.0.1:{self.port}/"\nsecret_file = "{folder / "secret"}"\n'

    def start(self) -> None:
        endpoint = self

        class Handler(BaseHTTPRequestHandler):
            def do_POST(self) -> None:
                body = self.rfile.read(int(self.headers["Content-Length"])).decode()
                if not body.endswith("}"):  # the relay was killed
                    return
                status = endpoint.answer(event := json.loads(body))
                if status < 300:
                    endpoint._requests.append((dict(self.headers), body))
                    endpoint.events.append(event)
                self.send_response_only(status)
                self.end_headers()

        class Server(ThreadingHTTPServer):
            request_queue_size = 256

            def handle_error(self, *_) -> None:
                pass

        self._server = Server(("127.0.0.1", self.port), Handler)
        threading.Thread(target=self._server.serve_forever, args=(0.05,), daemon=True).start()

    def stop(self) -> None:
        if self._server is not None:
            self._server.shutdown()
            self._server.server_close()
            self._server = None

    def told(self) -> set[tuple[str, str]]:
        """Return the local part of the recipient and the type of each event."""
        return {(event["data"]["recipient"].partition("@")[0], event["type"]) for event in self.events[:]}

    def verify(self) -> None:
        """Have the library check the requests since the last call. It accepts only those of the last five minutes."""
        requests, self._requests = self._requests, []
        subprocess.run([LIBRARY, "-c", VERIFY, SECRET], input=json.dumps(requests), text=True, check=True)
