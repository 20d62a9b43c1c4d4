"""Fetches the content of a waiting message from the node that has it."""

from collections.abc import Iterator

from smtp_edge.admin.client.node_client import NodeClient
from smtpmesh.admin.v1 import admin_pb2 as pb

TIMEOUT_S = 60.0
"""The time limit for one piece. The node may first have to fetch the whole message from its database."""


def read_content(client: NodeClient, queue_id: str, *, header_only: bool = False) -> Iterator[bytes]:
    """Yield a message in pieces. Raises UnreachableError or CallError, also if it leaves the queue meanwhile."""
    request = pb.ReadMessageRequest(queue_id=queue_id, header_only=header_only)
    while True:
        response = client.ReadMessage(request, timeout=TIMEOUT_S)
        yield response.content
        if not response.next_position:
            return
        request.position = response.next_position
