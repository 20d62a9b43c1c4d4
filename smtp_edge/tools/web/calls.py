"""Passes the admin calls of the console's buttons on to the nodes.

The browser names a call of `CALLS`, and sends the fields of its request as JSON. The nodes check the operator's rights
as they do for a command.
"""

import asyncio
import enum
import secrets
from collections.abc import Sequence
from dataclasses import replace
from typing import NamedTuple

from google.protobuf import json_format, message_factory
from google.protobuf.message import Message

from smtp_edge.admin.client.answers import Failure, NodeAnswer, list_named_values
from smtp_edge.admin.client.connection import METHODS
from smtp_edge.admin.client.host_orders import HostOrder, describe_missed, sort_receipts
from smtp_edge.admin.client.node_client import NodeClient
from smtp_edge.admin.client.sender_orders import TIMEOUT_S
from smtp_edge.tools.web.live import LivePage
from smtp_edge.tools.web.nodes import (
    Json,
    Nodes,
    RequestError,
    check_answers,
    convert_message,
    list_missing,
    parse_missing,
)


class Reach(enum.Enum):
    """The nodes at which a call is made."""

    NAMED_NODE = enum.auto()
    """The node that the browser names."""
    ALL_NODES = enum.auto()
    CLUSTER = enum.auto()
    """All nodes, with an order that absent ones learn later. The result names those that will, and those that won't."""
    ANY_NODE = enum.auto()
    """One node that answers. It tells the others, and lists those that it has not reached in the field `missing`."""


class ListedCall(NamedTuple):
    """How the console makes one admin call."""

    reach: Reach
    timeout_s: float | None = None


CALLS = {
    "DrainNode": ListedCall(Reach.NAMED_NODE),
    "UndrainNode": ListedCall(Reach.NAMED_NODE),
    "DrainHost": ListedCall(Reach.CLUSTER),
    "UndrainHost": ListedCall(Reach.CLUSTER),
    "StopSender": ListedCall(Reach.ANY_NODE, TIMEOUT_S),
    "ResumeSender": ListedCall(Reach.ANY_NODE, TIMEOUT_S),
    "ReleaseSenderMail": ListedCall(Reach.ALL_NODES, TIMEOUT_S),
    "RemoveSenderMail": ListedCall(Reach.ALL_NODES, TIMEOUT_S),
    "Suppress": ListedCall(Reach.ANY_NODE),
    "Unsuppress": ListedCall(Reach.ANY_NODE),
}
"""The admin calls that a browser may make, by their names in `admin.proto`."""


async def pass_call(live: LivePage, method: str, fields: Json, node: str, user: str) -> Json:
    """Make a call of `CALLS`, and return the nodes' `answers` by name and the `missing` nodes. Raises RequestError."""
    listed = CALLS[method]
    nodes = live.nodes.act_for(user)
    if listed.reach is Reach.CLUSTER:
        return await _give_order(nodes, method, fields)
    request = _build_request(method, fields)

    def ask(client: NodeClient) -> Json:
        return convert_message(getattr(client, method)(request, timeout=listed.timeout_s))

    if listed.reach is Reach.ANY_NODE:
        chosen = await live.choose_node()
        answer = await nodes.ask_one(chosen, ask)
        return {"answers": {chosen: answer}, "missing": parse_missing(answer.get("missing", ()))}
    return _convert_answers(await nodes.ask(ask, [node] if listed.reach is Reach.NAMED_NODE else []))


async def _give_order(nodes: Nodes, method: str, fields: Json) -> Json:
    """Give an order about a smart host to the cluster, as `pass_call` describes."""
    request = _build_request(method, {"cluster": True, "command_id": secrets.token_hex(8), **fields})
    asked = await asyncio.to_thread(
        nodes.cluster.ask, lambda client: getattr(client, method)(request), with_stopped=True
    )
    receipts = sort_receipts(check_answers(asked))
    order = HostOrder("drain" if method == "DrainHost" else "undrain", fields.get("host", ""))
    converted = [replace(answer, value=convert_message(answer.value)) if answer.value else answer for answer in asked]
    return _convert_answers(converted) | {
        "later": [answer.node for answer in receipts.later],
        "missed": list_missing(receipts.missed),
        "notes": describe_missed(receipts.missed, order),
    }


def _convert_answers(answers: Sequence[NodeAnswer[Json]]) -> Json:
    """Return the `answers` by name, and the `missing` nodes. Raises RequestError if all lack what a call names."""
    values = dict(list_named_values(answers))
    absent = [answer.reason for answer in answers if answer.failure is Failure.ABSENT]
    if absent and not values:
        raise RequestError(absent[0])
    return {"answers": values, "missing": list_missing(answers)}


def _build_request(method: str, fields: Json) -> Message:
    """Build the request of an admin call from the JSON form of its fields. Raises RequestError."""
    request = message_factory.GetMessageClass(METHODS[method].input_type)()
    try:
        return json_format.ParseDict(fields, request)
    except json_format.ParseError as error:
        raise RequestError(f"this is not a valid request for {method}: {error}") from None
