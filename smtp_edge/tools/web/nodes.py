"""Makes the console's admin calls at all nodes without blocking, and names the nodes that did not answer."""

import asyncio
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from google.protobuf.message import Message

from smtp_edge.admin.client.answers import Failure, NodeAnswer, describe_missing
from smtp_edge.admin.client.cluster import Ask, Cluster

Json = dict[str, Any]


class RequestError(Exception):
    """What the browser asked for cannot be done. The exception's text tells the operator why."""


class Nodes:
    """Asks the nodes of a cluster in threads, because admin calls block."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster

    def act_for(self, user: str) -> Nodes:
        """Return the same nodes, which record changes under the name of a user of the console."""
        return Nodes(self.cluster.act_for(user))

    async def ask[T](self, ask: Ask[T], names: Sequence[str] = ()) -> Sequence[NodeAnswer[T]]:
        """Call `ask` for each named node, or for all nodes if none is named.

        Raises RequestError if the request is not valid.
        """
        return check_answers(await asyncio.to_thread(self.cluster.ask, ask, nodes=names))

    async def ask_one[T](self, name: str, ask: Ask[T]) -> T:
        """Call `ask` for one node, and return its result. Raises RequestError if there is none."""
        answer, *_ = await asyncio.to_thread(self.cluster.ask, ask, nodes=[name])
        if answer.failure in (Failure.REFUSED, Failure.ABSENT):
            raise RequestError(answer.reason)
        if answer.value is None:
            raise RequestError(f"{name}: {answer.reason}")
        return answer.value


def check_answers[T](answers: Sequence[NodeAnswer[T]]) -> Sequence[NodeAnswer[T]]:
    """Return the answers. Raises RequestError if no node answered and one refused the request as invalid."""
    refusal = next((answer.reason for answer in answers if answer.failure is Failure.REFUSED), None)
    if refusal is not None and all(answer.failure is not None for answer in answers):
        raise RequestError(refusal)
    return answers


def list_missing(answers: Iterable[NodeAnswer[object]]) -> list[Json]:
    """Return the nodes that have failed. One that merely lacks a message has not."""
    return convert_missing(describe_missing(answers))


def convert_missing(reasons: Mapping[str, str]) -> list[Json]:
    """Convert the reason for each missing node, which is given by name."""
    return [{"name": name, "reason": reason} for name, reason in reasons.items()]


def parse_missing(lines: Iterable[str]) -> list[Json]:
    """Convert the `NODE, NODE: reason` lines of a call that one node passes on to the others."""
    parts = (line.partition(": ") for line in lines)
    return [{"name": name, "reason": reason} for names, _, reason in parts for name in names.split(", ")]


def convert_message(message: Message) -> Json:
    """Convert a protobuf message for the browser. Unlike in protobuf's own JSON, 64-bit integers stay numbers."""
    converted: Json = {}
    for field in message.DESCRIPTOR.fields:
        if field.has_presence and not message.HasField(field.name):
            continue
        value = getattr(message, field.name)
        convert = convert_message if field.message_type else lambda plain: plain
        if isinstance(value, Mapping):
            converted[field.name] = dict(value)
        else:
            converted[field.name] = [convert(item) for item in value] if field.is_repeated else convert(value)
    return converted
