"""Gives the parameters of Postfix as one of its services sees them, and records what the import does with each."""

import re
from itertools import takewhile

from smtp_edge.tools.postfix_import.reading.defaults import get_default
from smtp_edge.tools.postfix_import.reading.expansion import Expansion
from smtp_edge.tools.postfix_import.reading.machine import Machine
from smtp_edge.tools.postfix_import.reading.syntax import PostfixError, Service, split_list
from smtp_edge.tools.postfix_import.report import ImportReport, Outcome

_SECONDS = {"s": 1, "m": 60, "h": 3600, "d": 86400, "w": 7 * 86400}
MATCH_LISTS = (
    "mynetworks", "mydestination", "relay_domains", "virtual_alias_domains", "virtual_mailbox_domains",
    "parent_domain_matches_subdomains", "smtpd_authorized_xclient_hosts", "smtpd_authorized_xforward_hosts",
    "smtpd_client_event_limit_exceptions", "smtp_sasl_mechanism_filter", "lmtp_sasl_mechanism_filter",
    "authorized_submit_users",
)  # fmt: skip
"""The lists that Postfix ends, with a warning, at an item that begins with `#`. Elsewhere such an item is a value."""


class Parameters:
    """The values of main.cf with their defaults, and with the `-o` options of `service` if there is one.

    All methods that return a value raise PostfixError if Postfix would refuse that value.
    """

    def __init__(self, machine: Machine, report: ImportReport, service: Service | None = None) -> None:
        self.machine = machine
        self.report = report
        self.service = service
        self._overrides = service.overrides if service else {}

    def of(self, service: Service | None) -> Parameters:
        """Return the parameters that another service sees."""
        return Parameters(self.machine, self.report, service)

    def find_service(self, name: str) -> Service | None:
        """Return the internal service of master.cf with this name, such as a transport."""
        return next((item for item in self.machine.services if item.name == name and item.kind != "inet"), None)

    def __getitem__(self, name: str) -> str:
        try:
            return Expansion(self.get_unexpanded).expand(self.get_unexpanded(name)).strip()
        except PostfixError as error:
            raise PostfixError(f"{self._label(name)} {error}") from None

    def get_unexpanded(self, name: str) -> str:
        """Return the value of a parameter as it is written, or its default."""
        if name in self._overrides:
            return self._overrides[name]
        if name in self.machine.main:
            return self.machine.main[name]
        default = get_default(self.machine.defaults, name)
        if name == "myhostname" and "." not in default:
            return f"{default}.{'$mydomain' if self.is_set('mydomain') else 'localdomain'}"
        if name == "mydomain" and not default:
            host = Expansion(lambda inner: "" if inner == name else self.get_unexpanded(inner)).expand("$myhostname")
            return host.partition(".")[2] or "localdomain"
        return default

    def is_set(self, name: str) -> bool:
        """Return True if main.cf or an `-o` option sets the parameter."""
        return name in self._overrides or name in self.machine.main

    def words(self, name: str) -> list[str]:
        """Return the items of a list. One of `MATCH_LISTS` ends at a comment, even if more lines follow."""
        words = split_list(self[name])
        if name not in MATCH_LISTS:
            return words
        return list(takewhile(lambda word: not word.startswith("#"), words))

    def flag(self, name: str) -> bool:
        """Return the value of a parameter that is `yes` or `no`."""
        if self[name].lower() not in ("yes", "no"):
            raise PostfixError(f"{self._label(name)} must be yes or no")
        return self[name].lower() == "yes"

    def number(self, name: str) -> int:
        """Return the value of a numeric parameter."""
        if not re.fullmatch(r"[0-9]{1,19}", self[name]):
            raise PostfixError(f"{self._label(name)} must be a number")
        return int(self[name])

    def seconds(self, name: str, unit: str = "s") -> int:
        """Return a time in seconds. `unit` is what Postfix assumes for this parameter if the value has none."""
        time = re.fullmatch(r"([0-9]{1,12})([smhdw]?)", self[name])
        if time is None:
            raise PostfixError(f"{self._label(name)} must be a time such as 30s, 5m or 2d")
        return int(time[1]) * _SECONDS[time[2] or unit]

    def resolve_socket(self, path: str) -> str:
        """Return the absolute path of a Unix socket. Postfix resolves paths in its queue directory."""
        queue = self["queue_directory"]
        is_jailed = self.service is not None and self.service.is_chrooted and not path.startswith(f"{queue}/")
        if is_jailed or not path.startswith("/"):
            return f"{queue}/{path.lstrip('/')}"
        return path

    def take(self, names: str, how: str) -> None:
        """Record that parameters, separated by blanks, were translated. Those that are not set are not listed."""
        self._record(names, Outcome.TAKEN, how)

    def skip(self, names: str, why: str) -> None:
        """Record that parameters, separated by blanks, need no translation. Those that are not set are not listed."""
        self._record(names, Outcome.NOT_NEEDED, why)

    def miss(self, name: str, why: str) -> None:
        """Record that the node will behave differently than a parameter says, even if that is only its default."""
        self.report.record(self._label(name) + ("" if self.is_set(name) else " (default)"), Outcome.NOT_TAKEN, why)

    def differ(self, name: str, how: str) -> None:
        """Record that the node differs on purpose from what a parameter says, which needs no decision."""
        self.take(name, "it differs on purpose; see below")
        self.report.differ(self._label(name), f"{how}.")

    def is_recorded(self, name: str) -> bool:
        """Return True if the report has a finding for a parameter."""
        return self._label(name) in self.report

    def take_service(self, how: str) -> None:
        """Record that the service whose parameters these are was translated."""
        if self.service is not None:
            self.report.record(label_service(self.service), Outcome.TAKEN, how)

    def fit(self, name: str, value: int, lowest: int, highest: int, key: str) -> int:
        """Return `value` within the bounds of a key of node.toml, and record whether it had to be changed."""
        fitted = min(max(value, lowest), highest)
        if fitted == value:
            self.take(name, key)
        else:
            self.miss(name, f"{key} must be between {lowest} and {highest}, so it is {fitted}")
        return fitted

    def _record(self, names: str, outcome: Outcome, reason: str) -> None:
        for name in filter(self.is_set, names.split()):
            self.report.record(self._label(name), outcome, reason)

    def _label(self, name: str) -> str:
        """Return the name under which the report lists a parameter, which may be an `-o` option of the service."""
        return label_option(self.service, name) if self.service and name in self._overrides else name


def label_service(service: Service) -> str:
    """Return the name under which the report lists an entry of master.cf."""
    return f"master.cf {service.label}"


def label_option(service: Service, name: str) -> str:
    """Return the name under which the report lists an `-o` option of master.cf."""
    return f"{label_service(service)} -o {name}"
