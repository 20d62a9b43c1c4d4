"""Finds the routes that a new message selects by the listener on which it arrives, or by its header.

Only the first node knows the listener, and the header is not at hand whenever mail is classified again. So these
conditions are tested once. The names of the routes that they select stay with the message, in the queue and on its way
to other nodes (`Submission.selected`). The queue also keeps what has selected them, in case a route is renamed.
"""

from collections.abc import Iterable

from router.patterns import TEXTS, PatternSet
from router.policy import RouteRule
from smtp_edge.sinks.message.message import Headers, parse_header

NO_HEADERS = Headers(())


class RouteSelectors:
    """The `listeners` and `headers` conditions of all routes that have any."""

    def __init__(self, rules: Iterable[RouteRule]) -> None:
        self._rules = [(rule, _compile(rule.headers)) for rule in rules if rule.listeners or rule.headers]
        self._reads_header = any(fields for _, fields in self._rules)

    def select(self, listener: str, header: bytes = b"", stranger: bool = False) -> tuple[str, ...]:
        """Return the names of the routes whose conditions on listener and header hold for a message.

        `header` is the stored header, with the fields that sinks have removed. Before it has arrived, routes with
        conditions on it are not selected.
        `stranger` is True if the client may not relay. Routes that are closed to such clients are left out here,
        because a mailing list keeps the selected routes when it sends the message on as its own.
        """
        if not self._rules:
            return ()
        headers = Headers(parse_header(header)[0].fields) if header and self._reads_header else NO_HEADERS
        return tuple(
            rule.name
            for rule, fields in self._rules
            if (not rule.listeners or listener in rule.listeners)
            and not (stranger and rule.is_closed_to_strangers(listener))
            and (not fields or _matches_any(fields, headers))
        )


def _matches_any(fields: Iterable[tuple[str, PatternSet]], headers: Headers) -> bool:
    """Return True if one of some header fields, given by name, has a value that matches its patterns."""
    return any(patterns.matches(value) for name, patterns in fields for value in headers.all(name))


def _compile(headers: Iterable[str]) -> list[tuple[str, PatternSet]]:
    """Convert conditions of the form `name: pattern` into one set of patterns for each field name."""
    patterns: dict[str, list[str]] = {}
    for condition in headers:
        name, _, pattern = condition.partition(": ")
        patterns.setdefault(name, []).append(pattern)
    return [(name, PatternSet.parse(TEXTS, written)) for name, written in patterns.items()]
