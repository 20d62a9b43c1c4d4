"""Remembers where `route` sinks have directed mail, so that the audit does not expect it to follow its route."""

from collections import defaultdict

from smtp_edge.simulation.route_sinks import RouteAnswer
from smtp_edge.sinks.api import Avoid, Route, RouteRequest, Unreachable


class Directions:
    """The last answer of each sink about each recipient of a message at a relay."""

    def __init__(self) -> None:
        self._answers: dict[tuple[str, str, str], dict[str, RouteAnswer]] = defaultdict(dict)

    def record(self, sink: str, node_id: str, request: RouteRequest, answer: RouteAnswer) -> None:
        for recipient in request.recipients:
            self._answers[node_id, request.queue_id, recipient.address][sink] = answer

    def find_named(self, node_id: str, queue_id: str, recipient: str) -> list[str] | None:
        """Return the ids of the only hops that the sinks allow, or None if they leave the choice to the router."""
        for answer in self._answers.get((node_id, queue_id, recipient), {}).values():
            if isinstance(answer, Route):
                return [hop.hop for hop in answer.hops]
            if isinstance(answer, Unreachable):
                return []
        return None

    def find_avoided(self, node_id: str, queue_id: str, recipient: str) -> set[str]:
        """Return the ids of the hops that the sinks have told the router to avoid."""
        answers = self._answers.get((node_id, queue_id, recipient), {}).values()
        return {hop for answer in answers if isinstance(answer, Avoid) for hop in answer.hops}
