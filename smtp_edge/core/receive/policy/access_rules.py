"""Applies the `[[access]]` rules of the configuration to an SMTP session. The first matching rule decides.

    condition    known from                       a rule that names it can refuse
    listener     the connection                   with the greeting
    client       the connection (PROXY, XCLIENT)  with the greeting
    helo         HELO, EHLO                       at HELO
    user         MAIL (AUTH comes before it)      at MAIL
    sender       MAIL                             at MAIL
    recipient    RCPT                             at RCPT

A rule is applied as soon as everything that it names is known, but never before an earlier rule that may still match.
`permit` ends the list, but does not allow relaying: the relay policy (relay_policy.py) is checked afterwards. The rules
do not apply to nodes of the cluster.

A rule with tables is applied at MAIL at the earliest, because the greeting cannot wait for a look-up.
"""

import copy
import enum
from collections.abc import Sequence
from dataclasses import dataclass

from router.patterns import RuleIndex
from smtp_edge.base.runtime.watched_files import FileOwner
from smtp_edge.base.tables.file import list_watched
from smtp_edge.base.tables.match_list import MatchList
from smtp_edge.config.access_conditions import CLIENT, HELO, RECIPIENT, SENDER, USER, AccessConditions
from smtp_edge.config.sections.listeners import AccessSettings
from smtp_edge.config.values.networks import parse_address
from smtp_edge.core.receive.policy.session_lists import SessionList
from smtp_edge.reply import Reply

CODES = {"reject": (550, "5.7.1"), "defer": (450, "4.7.1")}
TEXT = "access denied"


class AccessStage(enum.IntEnum):
    """The points in a session at which access rules are checked. More about the client is known at each."""

    CONNECT = 0
    HELO = 1
    MAIL = 2
    RCPT = 3


@dataclass(frozen=True, slots=True)
class ClientFacts:
    """The values that access rules are matched against. Those that the client has not sent yet are empty."""

    client: str
    helo: str = ""
    user: str = ""
    sender: str = ""
    recipient: str = ""


@dataclass(frozen=True, slots=True)
class AccessRule:
    """What an [[access]] section does with a session that it matches, and when."""

    number: int
    """Position of the rule in the file, from 0, for the log."""
    stage: AccessStage
    """The earliest point in a session at which all conditions of the rule can be checked."""
    refusal: Reply | None
    """The reply that a matching client gets; None if the rule permits."""


_KNOWN_COUNTS = {AccessStage.CONNECT: HELO, AccessStage.HELO: USER, AccessStage.MAIL: RECIPIENT, AccessStage.RCPT: None}
"""For each stage of a session, how many of a rule's conditions can be checked. None means all."""


class AccessRules(FileOwner):
    """The access rules that apply to one listener. The time of a decision grows only with those that have tables.

    The constructor opens these tables, and raises ValueError or OSError. If there are any, each session must use its
    own copy of the rules, from `begin_session`.
    """

    def __init__(self, sections: Sequence[AccessSettings] = (), listener: str = "") -> None:
        own = {
            number: section
            for number, section in enumerate(sections)
            if not section.listener or listener in section.listener
        }
        self.rules = tuple(
            AccessRule(number, _choose_stage(section), build_refusal(section)) for number, section in own.items()
        )
        self._listener = listener
        self._conditions = AccessConditions(list(own.values()))
        self._indexes = {stage: self._index(count) for stage, count in _KNOWN_COUNTS.items()}
        self.lists = {number: lists for number, section in own.items() if (lists := open_lists(section))}
        """The conditions that have tables, by the number of their rule and then by their name."""
        self.watched_files = list_watched(*(items for lists in self.lists.values() for items in lists.values()))
        self._permitting = {rule.number for rule in self.rules if rule.refusal is None}
        self._session_lists: dict[int, dict[str, SessionList]] = {}

    def begin_session(self) -> AccessRules:
        """Return a copy of rules with tables that remembers the look-ups of one session."""
        own = copy.copy(self)
        own._session_lists = {
            number: {key: SessionList(items, accepting=number in self._permitting) for key, items in lists.items()}
            for number, lists in self.lists.items()
        }
        return own

    def decide(self, facts: ClientFacts, stage: AccessStage) -> AccessRule | None:
        """Return the rule that refuses the client at this stage, or None if it may go on. Raises LookupNeeded."""
        networks = self._conditions.networks
        patterns = self._conditions.patterns
        matched = (
            (self._listener,),
            networks.find(parse_address(facts.client)) if networks else (),
            patterns[HELO].find(facts.helo),
            patterns[USER].find(facts.user) if facts.user else (),
            patterns[SENDER].find(facts.sender),
            patterns[RECIPIENT].find(facts.recipient),
        )
        for position in self._indexes[stage].select(matched):
            rule = self.rules[position]
            if stage < rule.stage:
                return None
            if rule.number not in self.lists or self._is_listed(rule, facts):
                return None if rule.refusal is None else rule
        return None

    def _is_listed(self, rule: AccessRule, facts: ClientFacts) -> bool:
        """Return True if a session meets all conditions of a rule that have tables. Raises LookupNeeded."""
        return all(items.matches(getattr(facts, key)) for key, items in self._session_lists[rule.number].items())

    def _index(self, count: int | None) -> RuleIndex:
        """Index the first `count` conditions of the rules, up to the first rule that these cannot rule out."""
        known = {}
        for position, conditions in enumerate(self._conditions.rules):
            known[position] = conditions[:count]
            if not any(conditions[CLIENT:count]) and position not in self._conditions.with_tables:
                break
        return RuleIndex(known)


def open_lists(section: AccessSettings) -> dict[str, MatchList]:
    """Open the conditions of an access rule that have tables, and return them by name. Raises ValueError or OSError."""
    return {
        key: MatchList(map(str, getattr(section, key)), "networks" if key == "client" else "addresses")
        for key in section.lists_with_tables
    }


def _choose_stage(section: AccessSettings) -> AccessStage:
    """Return the earliest point in a session at which all conditions of a rule can be checked."""
    if section.recipient:
        return AccessStage.RCPT
    if section.user or section.sender or section.lists_with_tables:
        return AccessStage.MAIL
    return AccessStage.HELO if section.helo else AccessStage.CONNECT


def build_refusal(section: AccessSettings) -> Reply | None:
    """Return the reply of an access rule, or None if it permits. Raises ValueError if code and status do not fit."""
    if section.action == "permit":
        return None
    code, status = CODES[section.action]
    return Reply(section.code or code, section.text or TEXT, section.status or status)


def at_greeting(refusal: Reply) -> Reply:
    """Convert a refusal to a greeting, which may only be 554 or 421 (RFC 5321 4.3.2). Both end the session."""
    code = 421 if refusal.transient else 554
    return Reply(code, refusal.text, refusal.status, setting=refusal.setting)
