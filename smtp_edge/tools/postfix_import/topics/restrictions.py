"""Translates the ordered `smtpd_*_restrictions` of one listener.

A listener of the node lets some networks and all users relay, and lets anyone send to some domains. The import works
out who can get through Postfix's lists, and opens the listener no further than that. If the lists do more than the
listener can express, the `restrictions` sink runs them as well.

A `permit_` word without a translation is left out, and any other such word becomes `defer`. Both can only refuse more.
"""

import itertools
import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any, Literal, NamedTuple

from smtp_edge.config.values.table_names import is_table_name, strip_braces
from smtp_edge.features.builtin_sinks.restrictions.dns_lists import DnsList
from smtp_edge.features.builtin_sinks.restrictions.evaluation import CODES
from smtp_edge.features.builtin_sinks.restrictions.lists import ACCESS_WORDS, DNS_LIST_WORDS, LOGIN_WORDS, WORDS
from smtp_edge.features.builtin_sinks.restrictions.policy import PolicyService
from smtp_edge.tools.postfix_import.draft import Draft
from smtp_edge.tools.postfix_import.reading.lists import parse_network, read_networks
from smtp_edge.tools.postfix_import.reading.parameters import Parameters
from smtp_edge.tools.postfix_import.reading.syntax import split_list
from smtp_edge.tools.postfix_import.reading.tables import Table, TableFinder, Unusable
from smtp_edge.tools.postfix_import.topics.domains import OwnDomains

PRIORITY = 200
"""The restrictions run after the lists of postscreen(8), and before the check for unknown recipients."""
AT_RCPT = ("client", "helo", "sender", "relay", "recipient")
"""The lists that Postfix runs at RCPT, in their order."""
AT_DATA = ("data", "end_of_data")
"""The lists that Postfix runs at DATA and after the final dot."""
TRANSLATED_ELSEWHERE = ("reject_unauth_pipelining", "reject_unlisted_recipient", "reject_unlisted_sender")
"""The words that become a key of the listener or the `recipients` sink."""
HARMLESS_ACTIONS = (
    "REJECT", "DEFER", "DEFER_IF_PERMIT", "DEFER_IF_REJECT", "DUNNO", "HOLD", "PREPEND", "REDIRECT", "BCC", "WARN",
    "INFO", "DISCARD",
)  # fmt: skip
"""The results of an access table that never let mail through to its recipient by ending a list."""
POLICY_TIMEOUT_S_MAX = 28
"""The highest `policy_timeout_s` that the `restrictions` sink accepts."""
_TAKES_ARGUMENT = re.compile(r"check_\w+_(access|maps?)|sleep|reject_rbl|reject_rhsbl")
"""Matches the restrictions that are followed by an argument, also those that the node does not have."""
_LISTENER_WORDS = (
    "permit", "reject", "defer", "permit_mynetworks", "permit_sasl_authenticated", "permit_auth_destination",
    "reject_unauth_destination", "defer_unauth_destination",
)  # fmt: skip
"""The restrictions that the keys of a listener can stand for."""

Verdict = Literal["permit", "reject", "defer"]


@dataclass(frozen=True, slots=True)
class Step:
    """One restriction of a list, as the `restrictions` sink takes it."""

    parameter: str
    """The parameter whose list has this step."""
    word: str
    argument: str = ""
    table: Table | None = None
    only_warns: bool = False
    is_stand_in: bool = False
    """True for the `defer` that replaces a word without a translation. It does not decide the keys of the listener."""

    def __str__(self) -> str:
        prefix = "warn_if_reject" if self.only_warns else ""
        return " ".join(filter(None, (prefix, self.word, self.argument)))


class Case(NamedTuple):
    """A kind of client and recipient."""

    is_in_networks: bool
    is_logged_in: bool
    is_own_domain: bool


class _Walk(NamedTuple):
    """What one list of restrictions does with one case."""

    verdict: Verdict
    """The verdict if no table or server has an answer."""
    openers: list[Step]
    """The steps whose table or server could permit the mail before that verdict is reached."""


class Restrictions:
    """The restrictions of one smtpd service."""

    def __init__(self, smtpd: Parameters, own: OwnDomains, draft: Draft, *, has_logins: bool) -> None:
        self._smtpd = smtpd
        self._own = own
        self._draft = draft
        self._cases = [Case(*flags) for flags in itertools.product((False, True), (False, has_logins), (False, True))]
        self._class_names = smtpd.words("smtpd_restriction_classes")
        self.elsewhere: dict[str, str] = {}
        """The words of `TRANSLATED_ELSEWHERE` that occur, each with the parameter that has it."""
        self._lists = {stage: self._read(f"smtpd_{stage}_restrictions", stage) for stage in (*AT_RCPT, *AT_DATA)}
        self._classes = {name: self._read(name, "") for name in self._class_names}
        smtpd.take("smtpd_restriction_classes", "`classes` of the restrictions sink")
        if not smtpd["smtpd_relay_restrictions"] and not smtpd["smtpd_recipient_restrictions"]:
            old_default = ("permit_mynetworks", "reject_unauth_destination")  # of Postfix before 2.10
            self._lists["relay"] = [Step("smtpd_relay_restrictions", word) for word in old_default]
        is_relay_first = smtpd.flag("smtpd_relay_before_recipient_restrictions")
        self._is_swapped = not is_relay_first and bool(self._lists["relay"] and self._lists["recipient"])
        if self._is_swapped:
            self._lists |= {"relay": self._lists["recipient"], "recipient": self._lists["relay"]}
        smtpd.take("smtpd_relay_before_recipient_restrictions", "the order of the lists")

    def describe_listener(self) -> dict[str, Any]:
        """Return the keys of the listener that say who may send where."""
        smtpd = self._smtpd
        stranger = Case(is_in_networks=False, is_logged_in=False, is_own_domain=False)
        networks = self._list_further_networks(stranger)
        insider = stranger._replace(is_in_networks=True)
        if self._is_exempt(insider, stranger):
            networks += read_networks(smtpd, "mynetworks", self._draft)
            smtpd.take("mynetworks", "listener.allow_networks")
            if not smtpd.is_set("mynetworks"):
                smtpd.take("mynetworks_style", "listener.allow_networks")
        smtpd.skip("mynetworks", "no restriction lets these networks relay")
        takes_own = self._is_exempt(stranger._replace(is_own_domain=True), stranger) or (
            self._may_pass(insider._replace(is_own_domain=True)) and not self._may_pass(insider)
        )
        return {
            "allow_networks": list(dict.fromkeys(networks)),
            "relay_domains": self._own.accepted if takes_own else [],
            "relay_refusal": "defer" if self._judge(stranger) == "defer" else None,
        }

    def add_sink(self, listener: dict[str, Any], names: Sequence[str]) -> None:
        """Add the `restrictions` sink, unless the keys in `listener` already decide every case as Postfix does."""
        smtpd = self._smtpd
        parameters = " ".join([*(f"smtpd_{stage}_restrictions" for stage in self._lists), *self._classes])
        smtpd.take("smtpd_delay_reject", "clients are refused at RCPT")
        if not self._needs_sink(listener):
            smtpd.take(parameters, "allow_networks and relay_domains of the listener")
            return
        smtpd.take(parameters, "the listener, and the restrictions sink")
        settings = self._describe_sink()
        comment = "The smtpd_*_restrictions."
        if self._is_swapped:
            comment += " `relay` and `recipient` are exchanged, because Postfix ran the recipient restrictions first."
        self._draft.add_sink(comment, {"use": "restrictions", "priority": PRIORITY, "with": settings}, names)

    def _describe_sink(self) -> dict[str, Any]:
        """Return the settings of the `restrictions` sink."""
        smtpd = self._smtpd
        words = {step.word for steps in (*self._lists.values(), *self._classes.values()) for step in steps}
        smtpd.take("mynetworks", "`networks` of the restrictions sink")
        settings: dict[str, Any] = {
            **{stage: list(map(str, steps)) for stage, steps in self._lists.items()},
            "classes": {name: list(map(str, steps)) for name, steps in self._classes.items()},
            "networks": read_networks(smtpd, "mynetworks", self._draft),
            "domains": self._own.accepted,
            "sender_logins": self._list_login_tables() if words.intersection(LOGIN_WORDS) else None,
            "parent_matches": None if "smtpd_access_maps" in smtpd.words("parent_domain_matches_subdomains") else False,
            "plus": smtpd["recipient_delimiter"],
            "fqdn_as_given": bool(words & {"reject_non_fqdn_sender", "reject_non_fqdn_recipient"}) or None,
            "codes": dict(self._list_codes()),
        }
        name = "smtpd_policy_service_timeout"
        if "check_policy_service" in words and smtpd.is_set(name):
            timeout_s = smtpd.fit(name, smtpd.seconds(name), 1, POLICY_TIMEOUT_S_MAX, "policy_timeout_s")
            settings["policy_timeout_s"] = timeout_s
        if words.intersection(DNS_LIST_WORDS):
            self._report_dns_list_replies()
        return settings

    def _report_dns_list_replies(self) -> None:
        """Report the replies for DNS lists that may have a code of their own, which the sink cannot give."""
        smtpd = self._smtpd
        for name in ("default_rbl_reply", "rbl_reply_maps"):
            if smtpd.is_set(name) and not smtpd.get_unexpanded(name).startswith(("5", "$rbl_code", "${rbl_code}")):
                smtpd.miss(name, "all DNS lists refuse with maps_rbl_reject_code")

    def _read(self, parameter: str, stage: str) -> list[Step]:
        """Return the steps of a list for the sink. `stage` is empty for a restriction class."""
        steps = []
        for step in self._parse(parameter, stage):
            if step.word in TRANSLATED_ELSEWHERE:
                if not step.only_warns:
                    self.elsewhere[step.word] = parameter
                continue
            try:
                steps.append(self._build_step(step))
            except Unusable as error:
                is_dropped = step.only_warns or step.word.startswith("permit_") or step.word == "sleep"
                effect = "it is left out" if is_dropped else "mail that reaches it is deferred"
                self._smtpd.miss(parameter, f"{step.word.partition(':')[0]}: {error}, so {effect}")
                if not is_dropped:
                    steps.append(Step(parameter, "defer", is_stand_in=True))
        return steps

    def _parse(self, parameter: str, stage: str) -> Iterator[Step]:
        """Yield the restrictions of a list as they are written. A table alone stands for the check of its stage."""
        only_warns = False
        words = iter(self._smtpd.words(parameter))
        for written in words:
            word = written if written in self._class_names else written.lower()
            argument = ""
            if word == "warn_if_reject":
                only_warns = True
                continue
            if is_table_name(written) and stage in AT_RCPT:
                word = f"check_{'recipient' if stage == 'relay' else stage}_access"
                argument = written
            elif WORDS.get(word) or (word not in self._class_names and _TAKES_ARGUMENT.fullmatch(word)):
                argument = next(words, "")
            yield Step(parameter, word, argument, only_warns=only_warns)
            only_warns = False

    def _build_step(self, step: Step) -> Step:
        """Return a step with its argument in the form that the sink takes. Raises Unusable."""
        parameter = step.parameter
        word = step.word
        argument = step.argument
        table = None
        if word not in WORDS and word not in self._class_names:
            raise Unusable("the node has no such restriction")
        if word in ACCESS_WORDS:
            table = TableFinder(self._smtpd, parameter, self._draft).open(argument)
            argument = table.name
            if unknown := sorted(set(self._list_unknown_actions(table))):
                self._smtpd.miss(parameter, f"mail for which a table says {', '.join(unknown)} is deferred")
        try:
            if word in DNS_LIST_WORDS:
                DnsList.parse(argument)
            elif word == "check_policy_service":
                argument = self._convert_policy_service(parameter, argument)
                PolicyService(argument)
        except ValueError:
            raise Unusable("its argument is not supported") from None
        return Step(parameter, word, argument, table, step.only_warns)

    def _convert_policy_service(self, parameter: str, argument: str) -> str:
        """Return the address of a policy service for the sink, and report what the node cannot do with that service."""
        smtpd = self._smtpd
        address, *options = split_list(strip_braces(argument)) or [""]
        if options or smtpd.is_set("smtpd_policy_service_default_action"):
            name = parameter if options else "smtpd_policy_service_default_action"
            smtpd.miss(name, "policy services have no options here; mail is deferred while one does not answer")
        kind, _, path = address.partition(":")
        spawned = (item for item in smtpd.machine.services if item.command == "spawn")
        if any(path in (item.name, f"private/{item.name}") for item in spawned) or path.startswith("private/"):
            why = f"Postfix starts the policy service {path} or owns its socket; mail is deferred until it runs alone"
            smtpd.miss(parameter, why)
        return f"unix:{smtpd.resolve_socket(path)}" if kind == "unix" else address

    def _list_unknown_actions(self, table: Table) -> Iterator[str]:
        """Yield the first word of each result of an access table that the sink cannot carry out."""
        for result in set((table.entries or {}).values()):
            words = split_list(result) or [""]
            first = words[0].upper()
            if first in (*HARMLESS_ACTIONS, "OK", "RELAY") or first.isdecimal():
                continue
            if first == "FILTER" or not (words[0] in self._class_names or words[0].lower() in WORDS):
                yield words[0]

    def _list_login_tables(self) -> list[str]:
        name = "smtpd_sender_login_maps"
        self._smtpd.take(name, "`sender_logins` of the restrictions sink")
        return TableFinder(self._smtpd, name, self._draft).name_all("mail whose sender is checked is deferred")

    def _list_codes(self) -> Iterator[tuple[str, int]]:
        """Yield the items of the sink's `codes`: the reply codes that the configuration changes from their defaults."""
        for key, usual in CODES.items():
            name = f"{key}_code" if key.endswith(("reject", "defer")) else f"{key}_reject_code"
            if self._smtpd.is_set(name):
                code = self._smtpd.fit(name, self._smtpd.number(name), 400, 499 if "defer" in key else 599, "`codes`")
                if code != usual:
                    yield key, code

    def _flatten(self, steps: Sequence[Step], seen: set[str]) -> Iterator[Step]:
        """Yield the steps of a list with those of each class in its place. A class that was seen changes nothing."""
        for step in steps:
            if step.word not in self._classes:
                yield step
            elif step.word not in seen and not step.only_warns:
                seen.add(step.word)
                yield from self._flatten(self._classes[step.word], seen)

    def _walk(self, stage: str, case: Case) -> _Walk:
        """Follow a case through the list of one stage, up to the first step that decides it for certain."""
        openers: list[Step] = []
        for step in self._flatten(self._lists[stage], set()):
            verdict = None if step.is_stand_in else self._decide(step.word, case)
            if verdict == "permit" or (verdict and not step.only_warns):
                return _Walk(verdict, openers)
            if _may_permit(step, case):
                openers.append(step)
        return _Walk("permit", openers)

    def _decide(self, word: str, case: Case) -> Verdict | None:
        """Return the verdict of a restriction that needs no lookup, or None if it leaves the case to the next one."""
        permits = {
            "permit": True,
            "permit_mynetworks": case.is_in_networks,
            "permit_sasl_authenticated": case.is_logged_in,
            "permit_auth_destination": case.is_own_domain,
        }
        if permits.get(word):
            return "permit"
        if word in ("defer", "defer_if_permit") or (word == "defer_unauth_destination" and not case.is_own_domain):
            return "defer"
        if word == "reject" or (word == "reject_unauth_destination" and not case.is_own_domain):
            code = "reject_code" if word == "reject" else "relay_domains_reject_code"
            self._smtpd.take(code, "whether the refusal is permanent")
            return "defer" if self._smtpd.number(code) < 500 else "reject"
        return None

    def _judge(self, case: Case) -> Verdict:
        """Return the verdict of all lists at RCPT if no table or server has an answer."""
        verdicts = (self._walk(stage, case).verdict for stage in AT_RCPT)
        return next((verdict for verdict in verdicts if verdict != "permit"), "permit")

    def _may_pass(self, case: Case) -> bool:
        """Return True if a case passes all lists at RCPT, or could pass them if a table or server permits it."""
        walks = [self._walk(stage, case) for stage in AT_RCPT]
        return all(verdict == "permit" or openers for verdict, openers in walks)

    def _is_exempt(self, case: Case, stranger: Case) -> bool:
        """Return True if a case must get past the listener: it may pass, or it is refused unlike a relay attempt."""
        return self._may_pass(case) or (self._judge(case) == "defer") != (self._judge(stranger) == "defer")

    def _list_further_networks(self, stranger: Case) -> list[str]:
        """Return the networks that tables let relay, and report other ways in which strangers could relay."""
        if not self._may_pass(stranger):
            return []
        walks = [self._walk(stage, stranger) for stage in AT_RCPT]
        gates = [openers for verdict, openers in walks if verdict != "permit"]
        if not gates:
            why = "the lists let any client relay unless a table refuses it; the node lets only known networks relay"
            self._smtpd.miss("smtpd_relay_restrictions", why)
        # A client must get through every list that ends in a refusal, so those that one of them permits are enough.
        choices = gates or [[step for _, openers in walks for step in openers]]
        networks: list[str] = []
        for step in min(choices, key=_count_other_than_client_tables):
            networks += self._list_permitted_networks(step)
        return networks

    def _list_permitted_networks(self, step: Step) -> list[str]:
        """Return the networks that a step permits. Report it if the step also permits anything else."""
        table = step.table
        keys: list[str] = []
        if table is not None and step.word == "check_client_access" and table.kind != "static":
            keys = _list_permits(table) or []
        networks = [_parse_client_key(key) for key in keys]
        if networks and all(networks):
            self._smtpd.take(step.parameter, "the networks that a table permits today are in allow_networks")
        else:
            why = f"an OK from {step.word} does not let a client relay; only networks and logins do that"
            self._smtpd.miss(step.parameter, why)
        return list(filter(None, networks))

    def _needs_sink(self, listener: dict[str, Any]) -> bool:
        """Return True if the lists refuse anything that the keys of the listener let through."""
        for stage, steps in self._lists.items():
            plain = _LISTENER_WORDS if stage in AT_RCPT else [word for word in _LISTENER_WORDS if "permit" in word]
            for step in steps:
                if step.word not in plain or step.only_warns or step.is_stand_in:
                    return True
        return any(self._judge(case) != "permit" for case in self._cases if _is_let_through(case, listener))


def _is_let_through(case: Case, listener: dict[str, Any]) -> bool:
    """Return True if a listener with these keys accepts the mail of a case."""
    if case.is_logged_in:
        return True
    if case.is_in_networks and listener["allow_networks"]:
        return True
    return case.is_own_domain and bool(listener["relay_domains"])


def _may_permit(step: Step, case: Case) -> bool:
    """Return True if a step asks a table or server whose answer could permit the mail of a case."""
    if step.word in DNS_LIST_WORDS and step.word.startswith("permit") and case.is_own_domain:
        return True
    if step.word == "check_policy_service":
        return True
    return step.table is not None and _list_permits(step.table) != []  # None means that the content is unknown


def _count_other_than_client_tables(steps: list[Step]) -> int:
    """Return how many steps permit by something that cannot become a list of networks."""
    return len([step for step in steps if step.word != "check_client_access"])


def _list_permits(table: Table) -> list[str] | None:
    """Return the keys of an access table whose result may permit, or None if the table's content is unknown."""
    if table.entries is None:
        return None
    keys = []
    for key, result in table.entries.items():
        words = split_list(result) or [""]
        action = words[0].upper()
        if action not in HARMLESS_ACTIONS and not re.fullmatch(r"[45]\d\d|(REJECT|DEFER)_\w+", action):
            keys.append(key)
    return keys


def _parse_client_key(key: str) -> str | None:
    """Return the network that a key of a client table stands for, such as 192.0.2.0/24 for `192.0.2`."""
    if re.fullmatch(r"\d{1,3}(\.\d{1,3}){0,2}", key):
        count = key.count(".") + 1
        key = f"{key}{'.0' * (4 - count)}/{8 * count}"
    network = parse_network(key.partition(" ")[0])
    return None if network is None else str(network)
