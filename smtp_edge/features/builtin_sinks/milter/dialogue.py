"""A state machine for the exchange with a milter (an external mail filter) about one message, without any I/O. The
table shows what each answer of the filter means.

    answer        before the end of the message             at the end of the message
    CONTINUE      the next command is sent                  the message passes, with the changes
    SKIP          the rest of the body is not sent          protocol error
    ACCEPT        the message passes, nothing more is sent  as CONTINUE
    REJECT ...    refused, nothing more is sent             refused, and the changes are dropped
    DISCARD       dropped; an error at CONNECT and HELO     dropped
    PROGRESS      another answer follows                    another answer follows
    a change      protocol error                            another answer follows

A protocol error, or a change that was not negotiated, raises `MilterError`.
"""

from collections.abc import Mapping

from smtp_edge.features.builtin_sinks.milter.wire import (
    STEPS,
    VERSION,
    VERSION_MIN,
    AddHeader,
    AddRecipient,
    Answer,
    ChangeHeader,
    ChangeSender,
    DeleteRecipient,
    InsertHeader,
    MilterAction,
    MilterCommand,
    MilterError,
    MilterStage,
    MilterStep,
    Modification,
    Options,
    Plain,
    QuarantineMessage,
    ReplaceBody,
    ReplyCode,
    encode,
    encode_macros,
    size_bytes,
)
from smtp_edge.reply import Reply
from smtp_edge.sinks.api import Discard, Disconnect, Reject, TempFail, Verdict

CHANGES_MAX = 10_000
"""Most changes that a filter may make to one message. It allows for long lists of added recipients."""
CHANGED_BYTES_MAX = 4 * 1024 * 1024
"""Most bytes that a milter may send as header and envelope changes to one message.

The changes are kept in memory until the milter gives its final answer.
"""
NEW_BODY_BYTES_MAX = 256 * 1024 * 1024
"""The largest replacement body that a filter may send. This stops a filter that writes endlessly."""
TEXT_MAX = 400
"""Most characters of a reply text, so that the reply fits on one line (RFC 5321 section 4.5.3.1.5)."""

UNWANTED: Mapping[MilterCommand, MilterStep] = {
    MilterCommand.CONNECT: MilterStep.NO_CONNECT,
    MilterCommand.HELO: MilterStep.NO_HELO,
    MilterCommand.MAIL: MilterStep.NO_MAIL,
    MilterCommand.RCPT: MilterStep.NO_RCPT,
    MilterCommand.DATA: MilterStep.NO_DATA,
    MilterCommand.HEADER: MilterStep.NO_HEADERS,
    MilterCommand.EOH: MilterStep.NO_EOH,
    MilterCommand.BODY: MilterStep.NO_BODY,
}
UNANSWERED: Mapping[MilterCommand, MilterStep] = {
    MilterCommand.CONNECT: MilterStep.NO_REPLY_CONNECT,
    MilterCommand.HELO: MilterStep.NO_REPLY_HELO,
    MilterCommand.MAIL: MilterStep.NO_REPLY_MAIL,
    MilterCommand.RCPT: MilterStep.NO_REPLY_RCPT,
    MilterCommand.DATA: MilterStep.NO_REPLY_DATA,
    MilterCommand.HEADER: MilterStep.NO_REPLY_HEADER,
    MilterCommand.EOH: MilterStep.NO_REPLY_EOH,
    MilterCommand.BODY: MilterStep.NO_REPLY_BODY,
}
NEEDS: Mapping[type, MilterAction] = {
    AddHeader: MilterAction.ADD_HEADERS,
    InsertHeader: MilterAction.ADD_HEADERS,
    ChangeHeader: MilterAction.CHANGE_HEADERS,
    AddRecipient: MilterAction.ADD_RECIPIENT | MilterAction.ADD_RECIPIENT_PARAMETERS,
    DeleteRecipient: MilterAction.DELETE_RECIPIENT,
    ChangeSender: MilterAction.CHANGE_SENDER,
    ReplaceBody: MilterAction.CHANGE_BODY,
    QuarantineMessage: MilterAction.QUARANTINE,
}
"""Maps each kind of change that a milter can request to the action flags that permit the change.

The milter must have negotiated at least one of the flags.
"""
STAGES: Mapping[MilterCommand, MilterStage] = {
    MilterCommand.CONNECT: MilterStage.CONNECT,
    MilterCommand.HELO: MilterStage.HELO,
    MilterCommand.MAIL: MilterStage.MAIL,
    MilterCommand.RCPT: MilterStage.RCPT,
    MilterCommand.DATA: MilterStage.DATA,
    MilterCommand.EOH: MilterStage.EOH,
    MilterCommand.END: MilterStage.END,
}
USUAL: Mapping[MilterStage, tuple[str, ...]] = {
    MilterStage.CONNECT: ("j", "daemon_name", "daemon_addr", "v", "_", "client_resolve"),
    MilterStage.HELO: ("tls_version", "cipher"),
    MilterStage.MAIL: ("i", "auth_type", "auth_authen", "mail_addr", "mail_host", "mail_mailer"),
    MilterStage.RCPT: ("i", "rcpt_addr", "rcpt_host", "rcpt_mailer"),
    MilterStage.DATA: ("i",),
    MilterStage.EOH: ("i",),
    MilterStage.END: ("i",),
}
"""The names of the macros that a milter gets at each stage unless it asks for others.

These are Postfix's defaults, without the macros whose values a sink cannot know. `client_resolve` is added, because
nothing else tells a failed look-up from a missing name.
"""


class Dialogue:
    """The state of one session with a milter. `offered` is the set of changes that the filter may make."""

    def __init__(self, offered: MilterAction) -> None:
        self._offered = offered
        self._unwanted: set[MilterCommand] = set()
        self._unanswered: set[MilterCommand] = set()
        self.leading_space = False
        """True if header values that are exchanged with the milter include the space after the colon."""
        self._macros = dict(USUAL)
        self._changed_bytes = 0
        self.changes: list[Modification] = []
        """The filter's changes in order, except for a new body. Emptied if the message is refused or discarded."""
        self.new_body_bytes: int | None = None
        """The size of the new body so far, or None if the body is unchanged. The caller stores the chunks."""
        self.verdict: Verdict | None = None
        self.refusal: Reject | None = None
        """The refusal of the last recipient, which does not end the message. The caller resets it."""
        self.ended = False
        """True once the filter has given its final answer."""
        self.may_continue = False
        """True if that answer came at the end of the message, and the filter takes further ones of this client."""

    def agree(self, answer: Answer) -> None:
        """Process the filter's answer to option negotiation, keeping what both sides support. Raises MilterError."""
        if not isinstance(answer, Options):
            raise MilterError("no options in answer to ours")
        if not VERSION_MIN <= answer.version <= VERSION:
            raise MilterError(f"version {answer.version} of the protocol")
        self._offered &= answer.actions
        steps = answer.steps & STEPS
        self._unwanted = {command for command, step in UNWANTED.items() if step in steps}
        self._unanswered = {command for command, step in UNANSWERED.items() if step in steps}
        self.leading_space = MilterStep.LEADING_SPACE in steps
        self._macros.update(answer.macros)

    def wants(self, command: MilterCommand) -> bool:
        """Return True if `command` should be sent to the filter now."""
        return not self.ended and command not in self._unwanted

    def answers(self, command: MilterCommand) -> bool:
        """Return True if the filter sends an answer to `command`."""
        return command not in self._unanswered

    def build(self, command: MilterCommand, payload: bytes, known: Mapping[str, str]) -> bytes:
        """Encode a command, preceded by the macros for its stage. `known` supplies the macros' values."""
        packet = encode(command, payload)
        stage = STAGES.get(command)
        if stage is None:
            return packet
        chosen = [(name, known[name]) for name in self._macros[stage] if known.get(name)]
        return encode_macros(command, chosen) + packet if chosen else packet

    def take_answer(self, command: MilterCommand, answer: Answer) -> bool:
        """Process the filter's answer to a command. Return False if more answers to that command follow."""
        match answer:
            case Plain.CONTINUE if command is MilterCommand.HEADER:  # by far the most frequent
                return True
            case Plain.PROGRESS:
                return False
            case Options():
                raise MilterError("options in the middle of a session")
            case Plain() | ReplyCode():
                self._judge(command, answer)
                return True
            case _:
                self._collect(command, answer)
                return False

    def _judge(self, command: MilterCommand, answer: Plain | ReplyCode) -> None:
        """Record the verdict in a final answer to a command, and whether it ends the session. Raises MilterError."""
        if answer is Plain.DISCARD and command in (MilterCommand.CONNECT, MilterCommand.HELO):
            raise MilterError("a session cannot be discarded")
        verdict = read_verdict(answer)
        if command is MilterCommand.RCPT and isinstance(verdict, Reject):
            self.refusal = verdict
            return
        self.verdict = verdict
        if answer is Plain.SKIP:
            if command is not MilterCommand.BODY:
                raise MilterError("SKIP outside the body")
            self._unwanted.add(command)
        self.ended = self.verdict is not None or answer is Plain.ACCEPT or command is MilterCommand.END
        self.may_continue = command is MilterCommand.END and not isinstance(self.verdict, Disconnect)
        if self.verdict is not None:
            self.changes = []
            self.new_body_bytes = None

    def _collect(self, command: MilterCommand, change: Modification) -> None:
        """Check that a change is allowed now and within the limits, and record it. Raises MilterError."""
        name = type(change).__name__
        if command is not MilterCommand.END:
            raise MilterError(f"a change before the end of the message: {name}")
        if not self._offered & NEEDS[type(change)]:
            raise MilterError(f"a change that was not agreed on: {name}")
        if isinstance(change, ReplaceBody):
            self.new_body_bytes = (self.new_body_bytes or 0) + size_bytes(change)
            if self.new_body_bytes > NEW_BODY_BYTES_MAX:
                raise MilterError(f"a new body of more than {NEW_BODY_BYTES_MAX} bytes")
            return
        self._changed_bytes += size_bytes(change)
        if len(self.changes) >= CHANGES_MAX or self._changed_bytes > CHANGED_BYTES_MAX:
            raise MilterError(f"more than {CHANGES_MAX} changes or {CHANGED_BYTES_MAX} bytes of them")
        self.changes.append(change)


def read_verdict(answer: Plain | ReplyCode) -> Verdict | None:
    """Translate a filter's answer into a sink verdict, or None if the message passes.

    Answers without a text get the text that Postfix uses.
    """
    match answer:
        case ReplyCode(reply):
            return _refuse(reply)
        case Plain.REJECT:
            return Reject("Command rejected", 550, "5.7.1")
        case Plain.TEMPFAIL:
            return TempFail("Service unavailable - try again later", 451, "4.7.1")
        case Plain.SHUTDOWN | Plain.CONN_FAIL:
            return Disconnect("Server closing connection")
        case Plain.DISCARD:
            return Discard()
        case _:
            return None


def _refuse(reply: Reply) -> Verdict:
    text = " ".join(reply.text.split())[:TEXT_MAX] or "refused by a filter"
    if reply.code == 421:
        return Disconnect(text)
    if reply.transient:
        return TempFail(text, reply.code, reply.status or "4.7.1")
    return Reject(text, reply.code, reply.status or "5.7.1")
