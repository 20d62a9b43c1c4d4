"""Parses and evaluates the `rule` setting of a sink, which says when the sink runs and for which recipients.

    rcpt to=*@example.org,*@example.net; mail from!=*@spam.example; client=192.0.2.0/24; header subject=*invoice*

`;` is AND, `,` is OR, and the patterns are those of `router.patterns`. `rcpt to` narrows the recipients that the sink
sees. Rules are compiled when the sinks are loaded. It is an error to use a key that is not yet known at the sink's
event.

    key            holds if                                                        known from
    listener       the name of the listener                                        connect
    client         the address, in a network (192.0.2.0/24)                        connect
    ehlo           argument of HELO or EHLO                                        helo
    auth           the authenticated user, empty for none                          auth, mail
    command        the verb of the sink                                            command alone
    mail from      the reverse-path, <> for the null one                           mail
    rcpt to        the forward-path                                                rcpt
    size           the bytes of the message: `<100K`, `>1M`                        data
    header NAME    the value of such a field; the values of all if there are more  data
"""

import re
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass

from router.addresses import canonical_domain
from router.patterns import ADDRESSES, HOSTS, NULL_SENDER, TEXTS, USERS, PatternSet
from router.value import value
from smtp_edge.config.values.networks import Networks
from smtp_edge.config.values.types import parse_network
from smtp_edge.envelope import Client, Recipient

_AT_CONNECT = ("listener", "client")
_AT_MAIL = (*_AT_CONNECT, "ehlo", "auth", "mail from")
AT_RCPT = (*_AT_MAIL, "rcpt to")
HEADER = "header "
COMMAND = "command"
KEYS_BY_EVENT: dict[str, tuple[str, ...]] = {
    "connect": _AT_CONNECT,
    "helo": (*_AT_CONNECT, "ehlo"),
    "auth": (*_AT_CONNECT, "ehlo", "auth"),
    "mail": _AT_MAIL,
    "rcpt": AT_RCPT,
    "command": (*_AT_CONNECT, "ehlo", "auth", COMMAND),
    "data": (*AT_RCPT, "size", HEADER),
    "outcome": ("mail from", "rcpt to"),
    "link": (),
    "disconnect": _AT_CONNECT,
    "expand": ("mail from", "rcpt to", "size", HEADER),
    "originate": ("mail from", "rcpt to", "size", HEADER),
    "route": ("auth", "mail from", "rcpt to", "size"),
    "depart": ("mail from", "rcpt to"),
    "deliver": ("mail from", "rcpt to", "size", HEADER),
}
"""The keys that a rule may use at each event."""
_PATTERN_KINDS = {"mail from": ADDRESSES, "rcpt to": ADDRESSES, "ehlo": HOSTS, "auth": USERS}
_SIZE = re.compile(r"([<>])\s*(\d{1,15})\s*([KMG]?)", re.IGNORECASE)
_SIZE_UNIT = {"": 1, "K": 1 << 10, "M": 1 << 20, "G": 1 << 30}


class RuleError(ValueError):
    """A sink's `rule` setting is invalid. The exception's text is a message for the operator."""


@value
class MessageFacts:
    """What is known about the client and the message at an event. The rules of sinks are matched against it."""

    client: Client | None = None
    sender: str = ""
    recipients: tuple[Recipient, ...] = ()
    size_bytes: int = 0
    headers: Callable[[str], Sequence[str]] = lambda _name: ()
    """A function that takes a header name and returns the values of all fields with that name."""
    command: str = ""
    """The SMTP verb in upper case if the event is `command`, and otherwise empty."""
    stranger: bool = False
    """At `data` and `originate`, True if a stranger has written the From address."""

    def values(self, key: str) -> Sequence[str]:
        """Return the values that a rule's condition on `key`, such as `mail from`, is compared with.

        The keys `rcpt to` and `size` are handled elsewhere.
        """
        client = self.client
        if key.startswith(HEADER):
            return self.headers(key.removeprefix(HEADER))
        if key == "mail from":
            return (self.sender or NULL_SENDER,)
        if key == COMMAND:
            return (self.command,)
        if client is None:
            return ()
        return ({"listener": client.listener, "client": client.address, "ehlo": client.helo, "auth": client.user}[key],)


Test = Callable[[str], bool]
"""A function that returns True if a value, such as an address, matches the patterns of a rule's condition."""


@dataclass(frozen=True, slots=True)
class Term:
    """One condition of a sink's rule, written as `key=glob,glob` or `key!=glob,glob`."""

    key: str
    test: Test
    negated: bool
    globs: tuple[str, ...] = ()
    """The term's patterns in their parsed form, for `RecipientIndex`."""

    def matches(self, facts: MessageFacts) -> bool:
        """Return True if the message that `facts` describes meets this condition.

        With `=`, some value of the key must match a pattern. With `!=`, no value may match.
        """
        values = (str(facts.size_bytes),) if self.key == "size" else facts.values(self.key)
        return any(map(self.test, values)) != self.negated

    def wants(self, recipient: Recipient) -> bool:
        """Return True if this `rcpt to` term selects the recipient."""
        return self.test(recipient.address) != self.negated


@dataclass(frozen=True, slots=True)
class SinkRule:
    """A parsed `rule` setting, which says when a sink is called.

    All conditions must be met, so a rule without conditions matches everything.
    """

    terms: tuple[Term, ...] = ()
    recipients: tuple[Term, ...] = ()
    """The rule's `rcpt to` conditions, which select the recipients that the sink sees."""

    @property
    def needs_content(self) -> bool:
        """Whether the rule has a condition that cannot be checked at RCPT."""
        return any(term.key not in AT_RCPT for term in self.terms)

    @property
    def names_addresses(self) -> bool:
        """Whether the rule selects only recipients that it lists one by one."""
        return any(not term.negated and "*" not in "".join(term.globs) for term in self.recipients)

    @property
    def names_clients(self) -> bool:
        """Whether the rule selects only the clients of networks that it lists."""
        return any(term.key == "client" and not term.negated for term in self.terms)

    def may_take(self, recipient: Recipient) -> bool:
        """Return True if the rule has `rcpt to` terms and they select this recipient."""
        return bool(self.recipients) and all(term.wants(recipient) for term in self.recipients)

    def select(self, facts: MessageFacts) -> tuple[Recipient, ...] | None:
        """Return the recipients that the sink sees, or None if the rule does not hold."""
        if not all(term.matches(facts) for term in self.terms):
            return None
        if not self.recipients:
            return facts.recipients
        selected = tuple(item for item in facts.recipients if all(term.wants(item) for term in self.recipients))
        return selected or None

    def admits_listener(self, name: str) -> bool:
        """Return True unless a `listener` condition excludes this listener."""
        return all(term.test(name) != term.negated for term in self.terms if term.key == "listener")

    def covers_listener(self, name: str) -> bool:
        """Return True if the rule selects all mail of this listener."""
        return not self.recipients and all(term.key == "listener" for term in self.terms) and self.admits_listener(name)

    def find_unknown_listeners(self, names: Sequence[str]) -> list[str]:
        """Return the patterns of the rule's `listener` conditions that match none of `names`."""
        globs = (glob for term in self.terms if term.key == "listener" for glob in term.globs)
        return [glob for glob in globs if not any(map(PatternSet(TEXTS, [glob]).matches, names))]


ALWAYS = SinkRule()
"""The rule without conditions, which matches every event and every recipient."""


def parse_rule(text: str, *, events: Sequence[str]) -> SinkRule:
    """Compile a rule for a sink that handles `events`. Raises RuleError."""
    terms = tuple(_parse_term(part.strip()) for part in text.split(";") if part.strip())
    for term in terms:
        for event in events:
            _check_key(term, event)
    recipient_terms = tuple(term for term in terms if term.key == "rcpt to")
    other_terms = tuple(term for term in terms if term.key != "rcpt to")
    return SinkRule(other_terms, recipient_terms)


def _check_key(term: Term, event: str) -> None:
    """Raise RuleError if the key of a condition is not known at an event."""
    known = KEYS_BY_EVENT.get(event, ())
    key = HEADER if term.key.startswith(HEADER) else term.key
    if key not in known:
        keys = ", ".join(f"{key}NAME" if key == HEADER else key for key in known) or "none"
        raise RuleError(f"the rule key {term.key!r} means nothing for the event {event!r}; it has: {keys}")


def _parse_term(text: str) -> Term:
    """Parse one condition of a rule, such as `mail from!=*@spam.example`. Raises RuleError."""
    key, separator, given = text.partition("=")
    if not separator or not given.strip():
        raise RuleError(f"{text!r} is not of the form key=glob,glob or key!=glob")
    negated = key.endswith("!")
    key = " ".join(key.removesuffix("!").lower().split())
    if key == HEADER.strip():
        raise RuleError(f"{text!r} does not say which header field: write header subject=...")
    values = [value.strip() for value in given.split(",") if value.strip()]
    if key == "client":
        return Term(key, _parse_network_test(values), negated)
    if key == "size":
        return Term(key, _parse_size_test(values), negated)
    kind = _PATTERN_KINDS.get(key, TEXTS)
    try:
        globs = tuple(_parse_address(value) if kind is ADDRESSES else kind.parse(value) for value in values)
    except ValueError as error:
        raise RuleError(f"{key}: {error}") from None
    return Term(key, PatternSet(kind, globs).matches, negated, globs)


def _parse_address(written: str) -> str:
    """Parse an address pattern of a rule. Raises ValueError.

    Unlike in other settings, a word with `*` and without `@`, such as `bounce*`, is matched against the whole address.
    """
    if "*" not in written or "@" in written:
        return ADDRESSES.parse(written)
    return canonical_domain(written) if written.startswith("*.") else TEXTS.parse(written)


def _parse_network_test(texts: Sequence[str]) -> Test:
    try:
        return Networks([parse_network(text) for text in texts]).hold
    except ValueError as error:
        raise RuleError(f"client wants networks like 192.0.2.0/24: {error}") from None


def _parse_size_test(texts: Sequence[str]) -> Test:
    """Parse bounds such as `<100K`, and return a test of whether a size meets any of them. Raises RuleError."""
    bounds = []
    for text in texts:
        match = _SIZE.fullmatch(text)
        if match is None:
            raise RuleError(f"size wants bounds like <100K or >1M, not {text!r}")
        bounds.append((match[1], int(match[2]) * _SIZE_UNIT[match[3].upper()]))
    return lambda value: any(int(value) < bound if sign == "<" else int(value) > bound for sign, bound in bounds)


class RecipientIndex:
    """Finds with one lookup whether any of many rules can match a recipient."""

    def __init__(self, rules: Iterable[SinkRule]) -> None:
        named = [next((term.globs for term in rule.recipients if not term.negated), None) for rule in rules]
        self._everybody = None in named
        self._patterns = PatternSet(ADDRESSES, (glob for globs in named for glob in globs or ()))

    def may(self, recipients: Sequence[Recipient]) -> bool:
        """Return False if no rule can select any of the recipients. After True the rules still have to be checked."""
        return self._everybody or any(self._patterns.matches(recipient.address) for recipient in recipients)
