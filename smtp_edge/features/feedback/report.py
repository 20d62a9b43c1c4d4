"""Defines `FeedbackReport`, into which all formats are read, and decides which message it is about. It does no I/O."""

import enum
import hashlib
import re
from collections.abc import Iterator, Sequence

import msgspec
from msgspec.structs import replace

from router.addresses import canonical_address
from router.decision import Hop, HopKind
from smtp_edge.base.replies.failures import join_failure
from smtp_edge.base.smtp.report_mail import ReportMail
from smtp_edge.core.queue.late_outcomes import Later
from smtp_edge.features.feedback.marks import find_queue_id

ID_CHARACTERS_MAX = 1000
ADDRESS_CHARACTERS_MAX = 320
PROVIDER_ID_CHARACTERS_MIN = 6
"""A shorter word in an exit's reply, such as its code, is not taken for the id of a message."""
OTHER_ID_CHARACTERS_MIN = 20
"""A word of a reply that is as long as the report's id, and at least this long, is the id of another message."""
SECRET_ID_CHARACTERS_MIN = 32
"""A report by mail may name a message by the provider's id only if that is too long to be guessed."""
_WORD = re.compile(r"""[^\s<>\[\](),;:="']+""")
_UUID = re.compile(r"[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}", re.IGNORECASE)


class Fit(enum.IntEnum):
    """How well a report fits a message that its exit has taken for its recipient."""

    NONE = enum.auto()
    POSSIBLE = enum.auto()
    """The history cannot have the report's id, so any message to the recipient in the whole cluster may be meant."""
    NAMED = enum.auto()
    """The message has the report's Message-ID, which a client may have used twice."""
    CERTAIN = enum.auto()


class FeedbackReport(msgspec.Struct, frozen=True, omit_defaults=True):
    """A bounce or a complaint about one recipient. The names of the fields are stored."""

    kind: Later
    recipient: str
    """The address in its canonical form."""
    exit: str = ""
    """The name of the smart host to whose webhook the report was posted; empty for a report by mail."""
    words: str = ""
    is_hard: bool = False
    """True if the provider takes a bounce for a lasting refusal by the recipient's server."""
    message_id: str = ""
    """The Message-ID, without its angle brackets."""
    provider_id: str = ""
    has_private_id: bool = False
    """True if the provider need not have told `provider_id` when it accepted the message."""
    queue_id: str = ""
    """The queue id, if the provider has returned it as metadata."""
    is_listed: bool = False
    """True if the provider has not tried the address, because it has bounced there before."""
    complaint_id: str = ""
    """Set only for a complaint whose author is one of several recipients. `recipient` is then the first of them."""

    @property
    def is_verified(self) -> bool:
        """Whether the report came with the secret of a webhook."""
        return bool(self.exit)

    @property
    def key(self) -> str:
        """A digest that is the same for each repeat of the report."""
        parts = [self.kind, self.recipient, self.exit, self.message_id, self.provider_id]
        if self.complaint_id:
            parts.append(self.complaint_id)
        return hashlib.sha256(msgspec.json.encode(parts)).hexdigest()[:32]

    def fit(self, message_id: str, hop_id: str, reply: str, queue_id: str = "") -> Fit:
        """Compare the report with a message that the hop has accepted for the recipient with `reply`."""
        if self.exit and hop_id != Hop(HopKind.SMART_HOST, self.exit).id:
            return Fit.NONE
        words = _WORD.findall(reply)
        mark = self.queue_id or find_queue_id(self.message_id)
        if (mark and mark == queue_id) or any(map(self._is_named_by, words)):
            return Fit.CERTAIN
        if self.message_id and self.message_id == strip_brackets(message_id):
            return Fit.NONE if any(map(self._is_other_id, words)) else Fit.NAMED
        return Fit.POSSIBLE if self.has_private_id and not _UUID.search(reply) else Fit.NONE

    def _is_other_id(self, word: str) -> bool:
        has_own_id = self.is_verified and self.provider_id != self.message_id
        return has_own_id and len(word) == len(self.provider_id.partition(".")[0]) >= OTHER_ID_CHARACTERS_MIN

    def _is_named_by(self, word: str) -> bool:
        """Return True if a word of a reply is the provider's id. SendGrid appends further parts to it in reports."""
        return len(word) >= PROVIDER_ID_CHARACTERS_MIN and f"{self.provider_id}.".startswith(f"{word.rstrip('.')}.")


def build_report(
    kind: Later, recipient: str, words: str = "", message_id: str = "", provider_id: str = ""
) -> FeedbackReport:
    """Build a report from the texts of a stranger or a provider. `words` are a result of `join_failure`."""
    address = canonical_address(strip_brackets(recipient)[:ADDRESS_CHARACTERS_MAX])
    return FeedbackReport(
        kind, address, words=words, message_id=strip_brackets(message_id), provider_id=strip_brackets(provider_id)
    )


def is_usable(report: FeedbackReport) -> bool:
    """Return True if a report names a recipient and a message."""
    return "@" in report.recipient and bool(report.message_id or report.provider_id)


def list_mailed_reports(mail: ReportMail) -> Iterator[FeedbackReport]:
    """Yield the reports in a bounce or a complaint. Amazon SES replaces each Message-ID with one that has its id."""
    local_part = strip_brackets(mail.message_id).partition("@")[0]
    provider_id = local_part if len(local_part) >= SECRET_ID_CHARACTERS_MIN and "." not in local_part else ""
    for failed in mail.failed:
        words = join_failure(failed.diagnostic, failed.status)
        yield build_report(Later.BOUNCED, failed.recipient, words, mail.message_id, provider_id)
    candidates = [build_report(Later.COMPLAINED, who, "", mail.message_id, provider_id) for who in mail.complainers]
    yield from join_candidates(candidates, "")


def join_candidates(candidates: Sequence[FeedbackReport], complaint_id: str) -> list[FeedbackReport]:
    """Return one report for a complaint, given one for each recipient who may have made it."""
    usable = {report.recipient: report for report in candidates if is_usable(report)}
    if len(usable) <= 1:
        return list(usable.values())
    return [replace(usable[min(usable)], complaint_id=strip_brackets(complaint_id) or "unknown")]


def strip_brackets(text: str) -> str:
    """Return an id or an address without a name in front of it, and without its angle brackets."""
    return text[-ID_CHARACTERS_MAX:].rpartition("<")[2].strip().removesuffix(">")
