"""The name under which delivery events are routed and counted must not be that of a route for mail."""

from smtp_edge.config import event_route
from tests.unit.smtp_edge.config.checks.route_settings import load

EVENTS = {"url": "https://app.example.org/events", "secret_file": "secret"}


def test_a_route_with_that_name_is_refused() -> None:
    (problem,) = event_route.find_problems(load({"name": "delivery-events"}))
    assert str(problem) == 'route[0].name: "delivery-events" is reserved for [events]; write another name'
    assert list(event_route.find_problems(load({"name": "events"}, events=EVENTS))) == []
