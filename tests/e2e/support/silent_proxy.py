"""A TCP proxy on loopback whose open connections can fall silent, as in a network cut that neither end notices."""

import contextlib
import select
import socket
import threading


class SilentProxy:
    """Passes connections on to the port `target`, which may change. Close it in the end."""

    def __init__(self, target: int) -> None:
        self.target = target
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.port = self._listener.getsockname()[1]
        self._partners: dict[socket.socket, socket.socket] = {}
        self._silent: list[socket.socket] = []
        self._lock = threading.Lock()
        self._is_closed = False
        self._thread = threading.Thread(target=self._run)
        self._thread.start()

    def silence(self) -> None:
        """Keep the present connections open, and pass nothing more on. New ones work."""
        with self._lock:
            self._silent += self._partners
            self._partners.clear()

    def close(self) -> None:
        self._is_closed = True
        self._thread.join()
        for end in (self._listener, *self._partners, *self._silent):
            end.close()

    def _run(self) -> None:
        while not self._is_closed:
            with self._lock:
                ends = [self._listener, *self._partners]
            ready, _, _ = select.select(ends, [], [], 0.05)
            with self._lock:
                for end in ready:
                    if end is self._listener:
                        self._accept()
                    elif end in self._partners:
                        self._pass_on(end)

    def _accept(self) -> None:
        near, _ = self._listener.accept()
        far = socket.create_connection(("127.0.0.1", self.target))
        self._partners |= {near: far, far: near}

    def _pass_on(self, source: socket.socket) -> None:
        sink = self._partners[source]
        with contextlib.suppress(OSError):
            if piece := source.recv(65536):
                sink.sendall(piece)
                return
        for end in (source, sink):
            del self._partners[end]
            end.close()
