"""Tells whether a message from a file would take another route than it took at first, as without its login."""

from collections.abc import Sequence

from router.policy import Submission
from smtp_edge.config.routes import build_table
from smtp_edge.config.settings import Settings, SinkSettings
from smtp_edge.core.queue.classify import Classifier
from smtp_edge.core.queue.route_selectors import RouteSelectors
from smtp_edge.envelope import Origin, Recipient
from smtp_edge.sinks.api import Sink
from smtp_edge.sinks.engine.bindings import BUILT_IN, find_class
from smtp_edge.sinks.engine.chain import SinkError


class ResendRoutes:
    """Compares routes for a submission with the login `user`.

    `settings` is None if the configuration is not known. `listener` is empty if the operator has named the server.
    """

    def __init__(self, settings: Settings | None, user: str, listener: str) -> None:
        self._settings = settings
        self._user = user
        self._listener = listener
        self._classifier = Classifier(build_table(settings), settings.node.hostname) if settings is not None else None

    def find_difference(self, origin: Origin, sender: str, recipients: Sequence[str], content: bytes) -> str:
        """Return why a message may take other hosts now, and what to do about it, or else an empty string."""
        remedies = []
        if origin.user != self._user:
            remedies.append(f"--user {origin.user}" if origin.user else "no --user")
        if origin.sender != sender:
            remedies.append(f"--from {origin.sender or '"<>"'}")
        now = Submission(sender, self._user, origin.stranger, self._select(origin, content))
        if not set(origin.selected) <= set(now.selected):
            remedies.append("--server for the listener that took it")
        reason = self._compare_routes(origin, now, recipients) or self._compare_sinks(origin, sender)
        return f"{reason}; send it with {' and '.join(remedies)}" if reason and remedies else ""

    def _select(self, origin: Origin, content: bytes) -> tuple[str, ...]:
        """Return the routes that the message would select by its listener and header."""
        if self._classifier is None or not self._listener:
            return origin.selected
        return RouteSelectors(self._classifier.table.rules).select(self._listener, content, origin.stranger)

    def _compare_routes(self, origin: Origin, now: Submission, recipients: Sequence[str]) -> str:
        """Return the first route that would change, in words."""
        classifier = self._classifier
        if classifier is None:
            return "its login may have chosen its route" if origin.user != now.user else ""
        first = Submission(origin.sender, origin.user, origin.stranger, origin.selected)
        # A list's copy has had the list's sender, and the rules of its post too.
        as_copy = Submission(now.sender, origin.user, origin.stranger, origin.selected)
        for recipient in map(Recipient, recipients):
            before = classifier.classify(recipient, 0, as_copy, first)
            after = classifier.classify(recipient, 0, now)
            if before is not None and after is not None and before != after:
                return f"mail to {recipient.address} would lose the rules of the route {before.class_id}"
        return ""

    def _compare_sinks(self, origin: Origin, sender: str) -> str:
        """Return the first sink that may name other hosts for another login or sender, in words."""
        has_other_login = origin.user != self._user
        has_other_sender = origin.sender != sender
        for section in self._settings.sink if self._settings is not None else ():
            reads_login, reads_sender = _find_inputs(section)
            differs = has_other_login and reads_login
            if differs or (has_other_sender and reads_sender):
                return f"the sink {section.name or section.use} may name other hosts for it"
        return ""


def _find_inputs(section: SinkSettings) -> tuple[bool, bool]:
    """Return whether a sink may name hosts by the login, and whether by the sender."""
    if section.use == "transport":
        return "auth" in section.rule, "mail from" in section.rule or bool(section.with_.get("sender_tables"))
    may_route = _may_route(section)
    return may_route, may_route


def _may_route(section: SinkSettings) -> bool:
    """Return True for a user's sink that has the method `route`, or that cannot be loaded here."""
    if section.use in BUILT_IN:
        return False
    try:
        return getattr(find_class(section.use), "route", Sink.route) is not Sink.route
    except SinkError:
        return True
