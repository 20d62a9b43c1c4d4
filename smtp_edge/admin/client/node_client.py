"""Defines `NodeClient`, which has one typed method for each call of the admin service.

    status = client.GetStatus(pb.GetStatusRequest())
    client.Reload(pb.ReloadRequest(dry_run=True), timeout=120)

The methods are those of the stub that is generated from `admin.proto`, so a new call needs no code here.
"""

from collections.abc import Callable

from smtpmesh.admin.v1.admin_pb2_grpc import AdminStub

TIMEOUT_S = 10.0
"""How long a node may take to answer a call, unless the caller sets another limit."""

Send = Callable[[str, bytes, float], bytes]
"""A function that takes a call's name, its encoded request and a timeout, and returns the encoded response."""


class NodeClient(AdminStub):
    """Makes blocking admin calls at one node. Each call raises UnreachableError or CallError if it fails.

    `send` carries the calls, either over a connection to the node or through another node.
    """

    def __init__(self, send: Send, node: str = "", *, local: bool = False) -> None:
        super().__init__(_Channel(send))  # type: ignore[call-arg]  # the generated stub declares `__new__` instead
        self.node = node
        """The node's name. It is empty if the caller knows only the node's address."""
        self.local = local
        """True if the caller connects to this node itself."""


class _Channel:
    """Offers a `Send` function as the gRPC channel from which a generated stub takes its methods."""

    def __init__(self, send: Send) -> None:
        self._send = send

    def unary_unary[Request, Response](
        self,
        path: str,
        request_serializer: Callable[[Request], bytes],
        response_deserializer: Callable[[bytes], Response],
        **_: object,
    ) -> Callable[..., Response]:
        """Return the function that makes the call at `path`, which is `/SERVICE/METHOD`."""
        method = path.rpartition("/")[2]

        def call(request: Request, timeout: float | None = None) -> Response:
            timeout_s = TIMEOUT_S if timeout is None else timeout
            return response_deserializer(self._send(method, request_serializer(request), timeout_s))

        return call

    def unary_stream(self, path: str, **_: object) -> None:
        """Offer no streaming call, because streams are not forwarded. `AdminClient.watch_events` makes the only one."""
