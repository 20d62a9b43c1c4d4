"""Tells whether a message from a file would take another route than it took at first, as without its login."""

from collections.abc import Iterator, Sequence

from router.patterns import ADDRESSES, DOMAINS
from router.policy import RouteRule, Submission
from smtp_edge.config.routes import build_table
from smtp_edge.config.settings import Settings, SinkSettings
from smtp_edge.core.queue.classify import Classifier
from smtp_edge.core.queue.route_selectors import RouteSelectors
from smtp_edge.envelope import Origin, Recipient
from smtp_edge.sinks.api import Sink
from smtp_edge.sinks.engine.chain import SinkError
from smtp_edge.sinks.engine.loading import BUILT_IN, find_class
from smtp_edge.sinks.engine.rules import parse_rule


class ResendRoutes:
    """Compares routes for a submission with the login `user`.

    `settings` is None if the configuration is not known. `listener` is empty if the operator has named the server.
    """

    def __init__(self, settings: Settings | None, user: str, listener: str) -> None:
        self._settings = settings
        self._user = user
        self._listener = listener
        self._classifier = Classifier(build_table(settings), settings.node.hostname) if settings is not None else None

    def find_difference(
        self, origin: Origin, sender: str, recipients: Sequence[str], content: bytes, *, is_expanded: bool = False
    ) -> str:
        """Return why a message may take other hosts now, and what to do about it, or else an empty string.

        With `is_expanded`, the recipients are known to be no aliases or lists.
        """
        remedies = []
        if origin.user != self._user:
            remedies.append(f"--user {origin.user}" if origin.user else "no --user")
        if origin.sender != sender:
            remedies.append(f"--from {origin.sender or '"<>"'}")
        now = Submission(sender, self._user, origin.stranger, self._select(origin, content))
        if not set(origin.selected) <= set(now.selected):
            remedies.append("--server for the listener that took it")
        reason = self._compare_routes(origin, now, recipients) or self._compare_sinks(origin, sender)
        if not reason and not is_expanded:
            reason = self._compare_targets(origin, now)
        return f"{reason}; send it with {' and '.join(remedies)}" if reason and remedies else ""

    def _select(self, origin: Origin, content: bytes) -> tuple[str, ...]:
        """Return the routes that the message would select by its listener and header."""
        if self._classifier is None or not self._listener:
            return origin.selected
        return RouteSelectors(self._classifier.table.rules).select(self._listener, content, origin.stranger)

    def _compare_routes(self, origin: Origin, now: Submission, recipients: Sequence[str]) -> str:
        """Return the first route that would change, in words."""
        if self._classifier is None:
            return "its login may have chosen its route" if origin.user != now.user else ""
        for address, class_id in _list_lost(self._classifier, origin, now, recipients):
            return f"mail to {address} would lose the rules of the route {class_id}"
        return ""

    def _compare_targets(self, origin: Origin, now: Submission) -> str:
        """Return the first route that the targets of an alias or list may lose, in words. They are not known here."""
        if self._settings is None or self._classifier is None or not any(map(_may_expand, self._settings.sink)):
            return ""
        examples = [address for rule in self._classifier.table.rules for address in _list_examples(rule)]
        for _, class_id in _list_lost(self._classifier, origin, now, examples):
            return f"mail to an alias or list may lose the rules of the route {class_id}"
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


def _list_lost(
    classifier: Classifier, origin: Origin, now: Submission, addresses: Sequence[str]
) -> Iterator[tuple[str, str]]:
    """Yield each address whose route would change, with the class that it had."""
    first = Submission(origin.sender, origin.user, origin.stranger, origin.selected, origin.selectors)
    # A list's copy has had the list's sender, and the rules of its post too.
    as_copy = Submission(now.sender, origin.user, origin.stranger, origin.selected, origin.selectors)
    for recipient in map(Recipient, addresses):
        before = classifier.classify(recipient, 0, as_copy, first)
        after = classifier.classify(recipient, 0, now)
        if before is not None and after is not None and before != after:
            yield recipient.address, before.class_id


def _list_examples(rule: RouteRule) -> list[str]:
    """Return an address for each pattern of a route's recipients, or else of its domains."""
    patterns = list(map(ADDRESSES.parse, rule.recipients)) or [f"*@{DOMAINS.parse(item)}" for item in rule.domains]
    return [pattern.replace("*", "any") for pattern in patterns]


def _find_inputs(section: SinkSettings) -> tuple[bool, bool]:
    """Return whether a sink may name hosts by the login, and whether by the sender."""
    if section.use == "transport":
        keys = {term.key for term in parse_rule(section.rule, events=()).terms}
        return "auth" in keys, "mail from" in keys or bool(section.with_.get("sender_tables"))
    may_route = _may_have(section, "route")
    return may_route, may_route


def _may_expand(section: SinkSettings) -> bool:
    """Return True if a sink may replace recipients after the `archive` sink has recorded them."""
    return section.use in ("aliases", "lists") or _may_have(section, "expand")


def _may_have(section: SinkSettings, event: str) -> bool:
    """Return True for a user's sink that has a method for the event, or that cannot be loaded here."""
    if section.use in BUILT_IN:
        return False
    try:
        inherited = getattr(Sink, event)
        return getattr(find_class(section.use), event, inherited) is not inherited
    except SinkError:
        return True
