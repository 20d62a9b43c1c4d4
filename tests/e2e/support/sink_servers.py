"""The smallest servers that the built-in sinks can ask. They fail for messages to the name `odd`."""

import contextlib
import http.server
import socketserver
import struct
import threading

import dns.message
import dns.rcode

ODD = b"Subject: odd"
HOOK_ANSWER = b'{"action": "accept", "modifications": [{"type": "addHeader", "name": "X-Hook", "value": "yes"}]}'
MILTER_ANSWERS = {
    b"O": [b"O" + struct.pack("!III", 6, 1, 0)],
    b"E": [b"hX-Milter\0yes\0", b"c"],
    **dict.fromkeys((b"A", b"D", b"K", b"Q"), ()),
}


class Application(http.server.BaseHTTPRequestHandler):
    """Fails for an odd message in the way that the path names."""

    def read_body(self):
        if "Content-Length" in self.headers:
            return self.rfile.read(int(self.headers["Content-Length"]))
        return b"".join(iter(lambda: self.rfile.read(int(self.rfile.readline(), 16) + 2), b"\r\n"))

    def do_POST(self):
        body = self.read_body()
        is_odd = b"odd@" in body
        if is_odd and self.path == "/hang":
            self.rfile.read()
        if not is_odd or self.path == "/error":
            self.send_response(500 if is_odd else 200)
            self.end_headers()
            self.wfile.write(HOOK_ANSWER if b'"raw"' in body else b'{"action": "accept"}')


class Scanner(socketserver.StreamRequestHandler):
    """A clamd that reports an error for an odd message."""

    def handle(self):
        self.rfile.read(len(b"zINSTREAM\0"))
        content = b"".join(iter(lambda: read_packet(self.rfile), b""))
        self.wfile.write(b"stream: Can't allocate memory ERROR\0" if ODD in content else b"stream: OK\0")


class Filter(socketserver.StreamRequestHandler):
    """A milter that crashes at the recipient of an odd message."""

    def handle(self):
        while (packet := read_packet(self.rfile)) and b"odd@" not in packet:
            for answer in MILTER_ANSWERS.get(packet[:1], [b"c"]):
                self.wfile.write(struct.pack("!I", len(answer)) + answer)


class NoNames(socketserver.DatagramRequestHandler):
    """A name server that knows no name."""

    def handle(self):
        response = dns.message.make_response(dns.message.from_wire(self.rfile.read()), recursion_available=True)
        response.set_rcode(dns.rcode.NXDOMAIN)
        self.wfile.write(response.to_wire())


def read_packet(stream):
    return stream.read(int.from_bytes(stream.read(4)))


class Server(socketserver.ThreadingTCPServer):
    daemon_threads = True
    request_queue_size = 100


@contextlib.contextmanager
def serve(handler, kind=Server):
    """Yield the port of a running server."""
    with kind(("127.0.0.1", 0), handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        try:
            yield server.server_address[1]
        finally:
            server.shutdown()
