"""Records what the import did with each parameter and service of Postfix, and formats that for the operator.

The report shows names and reasons, but never the value of a parameter, because values may contain passwords.
"""

import enum
import textwrap
from dataclasses import dataclass

WIDTH = 118
"""The columns at which the text of the report is wrapped."""
NAME_WIDTH = 38
"""The columns for the name of a finding. A longer name gets a line of its own."""

ON_PURPOSE = (
    "The texts of replies, Received fields and bounces differ, and so can the digits of a reply code after the first.",
    "A bounce returns only the header unless the sender asked for more, and names an alias instead of its target. "
    "A bounce that cannot be delivered is held, not dropped.",
    "An attempt to relay is refused as such, even if Postfix found another reason first.",
    "A client that may not relay must send HELO or EHLO, give addresses with a domain, and use SMTPUTF8 for an address "
    "that is not ASCII. Other clients need not, even with smtpd_helo_required.",
    "A final dot ends a message only between two CRLF, or if a client that may relay has ended DATA in LF too.",
    "Clients log in with PLAIN or LOGIN. CRAM-MD5 is not offered, because it needs passwords in the clear.",
    "Header addresses are completed, From, Date and Message-ID are added at the top, and Bcc is removed for all "
    "clients that may relay, and for no others. Return-Path and Content-Length stay.",
    "An address to which several recipients of a message are forwarded may get one copy where Postfix sent several. "
    "Aliases add no Delivered-To field.",
    "A smart host with a password gets no mail unless it offers AUTH, where Postfix sent the mail without a login.",
    "A DNS list that does not answer defers mail.",
    "Routing by `user%domain` and `host!user` is not supported.",
    "Retries follow the measured state of the next hop, and TLS is version 1.2 or later with Python's ciphers.",
)
"""What differs from Postfix whatever its configuration says. This does not change the exit code of the import."""


class Outcome(enum.Enum):
    """What became of a parameter. If it is used in several places, the last of these members that applies counts."""

    NOT_NEEDED = "not needed"
    TAKEN = "taken"
    NOT_TAKEN = "not taken"


@dataclass(frozen=True, slots=True)
class Finding:
    """The outcome for one parameter of main.cf, one `-o` option or one service of master.cf."""

    name: str
    outcome: Outcome
    reasons: tuple[str, ...]

    @property
    def reason(self) -> str:
        """All reasons as one text."""
        return "; ".join(self.reasons)


class ImportReport:
    """The findings of one import, by name."""

    def __init__(self) -> None:
        self._findings: dict[str, Finding] = {}
        self.on_purpose = list(ON_PURPOSE)
        """The differences that need no decision: those of every import, and then those of this one."""

    def differ(self, name: str, how: str) -> None:
        """Record that the node differs on purpose from what a parameter says."""
        text = f"{name}: {how}"
        if text not in self.on_purpose:
            self.on_purpose.append(text)

    def record(self, name: str, outcome: Outcome, reason: str) -> None:
        """Add a finding, unless the name already has one with a more important outcome."""
        order = list(Outcome)
        before = self._findings.get(name)
        if before is None or order.index(outcome) > order.index(before.outcome):
            self._findings[name] = Finding(name, outcome, (reason,))
        elif outcome is before.outcome and reason not in before.reasons:
            self._findings[name] = Finding(name, outcome, (*before.reasons, reason))

    def __contains__(self, name: str) -> bool:
        return name in self._findings

    def get_finding(self, name: str) -> Finding:
        """Return the finding for a name. Raises KeyError."""
        return self._findings[name]

    def select(self, outcome: Outcome) -> list[Finding]:
        """Return the findings with one outcome, sorted by name."""
        return [finding for _, finding in sorted(self._findings.items()) if finding.outcome is outcome]

    def format(self) -> str:
        """Return the report as text, with the findings that need attention last."""
        lines = []
        for outcome in (Outcome.NOT_NEEDED, Outcome.TAKEN):
            lines += [f"{outcome.value}:", *_format_findings(self.select(outcome)), ""]
        lines.append("different on purpose:")
        for text in self.on_purpose:
            lines += textwrap.wrap(text, WIDTH, initial_indent="  - ", subsequent_indent="    ")
        return "\n".join([*lines, "", "not taken:", *_format_findings(self.select(Outcome.NOT_TAKEN))])


def _format_findings(findings: list[Finding]) -> list[str]:
    """Return the lines of a table with two columns: the name of each finding, and its reasons."""
    lines = []
    for finding in findings:
        head = f"  {finding.name:<{NAME_WIDTH}}  "
        indent = " " * (NAME_WIDTH + 4)
        if len(head) > len(indent):
            lines.append(head.rstrip())
            head = indent
        lines += textwrap.wrap(
            finding.reason,
            WIDTH,
            initial_indent=head,
            subsequent_indent=indent,
            break_long_words=False,
            break_on_hyphens=False,
        )
    return lines or ["  nothing"]
