"""Replaces the HTTP request of the sink that posts delivery events. Only a mesh with events imports this module."""

import asyncio
import json

from smtp_edge.config.sections.events import CLIENT
from smtp_edge.features.builtin_sinks.webhook import EventWebhook, WebhookAnswer, WebhookRequest
from smtp_edge.simulation.ledger import Endpoint

REQUEST_S = 0.01
"""The time that a request to the endpoint takes."""


class ModelledWebhook(EventWebhook):
    """Posts events to the endpoint of a mesh, without signing them."""

    def __init__(self, endpoint: Endpoint, connections_max: int) -> None:
        self._endpoint = endpoint
        self._client = CLIENT
        self._wait_until = 0.0
        self._session = None
        self._connections = asyncio.Semaphore(connections_max)

    async def start(self) -> None:
        """Do nothing, because there is no HTTP client."""

    async def _post(self, request: WebhookRequest) -> WebhookAnswer:
        assert isinstance(request.body, bytes)
        await asyncio.sleep(REQUEST_S)
        if self._endpoint.status == 200:
            self._endpoint.events.append(json.loads(request.body))
        return WebhookAnswer(self._endpoint.status)
