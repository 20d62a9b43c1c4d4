"""Logs each negative reply of an inbound session with the client, sender and recipient that it concerns.

The event is named after the refused command: `connect.refused`, `helo.refused`, `auth.refused`, `mail.refused`,
`rcpt.refused`, `data.refused`, or `command.refused` for any other. The arguments of other commands are never logged,
because they may be passwords.

The fail2ban filter in `deploy/` relies on the order of the fields: no text that a client chooses precedes the reply.
"""

import re

import structlog

from smtp_edge.core.receive.session.protocol import ProtocolState
from smtp_edge.envelope import RefusedMail
from smtp_edge.reply import Reply

log = structlog.get_logger()

STAGES = {
    b"HELO": "helo",
    b"EHLO": "helo",
    b"AUTH": "auth",
    b"MAIL": "mail",
    b"RCPT": "rcpt",
    b"DATA": "data",
    b"BDAT": "data",
}
MAIL_STAGES = ("connect", "mail", "rcpt", "data")
"""The stages at which any refusal turns mail away. After others, a client may try another way."""
ADDRESS_BYTES_MAX = 256
"""How much of a refused address is logged. No valid path is longer (RFC 5321 section 4.5.3.1.3)."""
RECIPIENTS_LOGGED_MAX = 10
OUT_OF_SEQUENCE = "5.5.1"
_PATH = re.compile(rb"\s*+\S++\s*+(?:(?:FROM|TO)\s*+:\s*+)?(?:<([^>]*+)>|(.*))", re.IGNORECASE)


def describe_refusal(state: ProtocolState, line: bytes | None, reply: Reply) -> RefusedMail:
    """Describe the negative reply to a command line, or to the connection itself if `line` is None."""
    stage = "connect" if line is None else STAGES.get(line[:5].strip().upper(), "command")
    transaction = state.transaction
    client = state.client
    sender = transaction.sender if transaction is not None else None
    recipients: tuple[str, ...] = ()
    if stage == "mail":
        sender = _read_address(line or b"")
    elif stage == "rcpt":
        recipients = (_read_address(line or b""),)
    elif transaction is not None:
        recipients = tuple(recipient.address for recipient in transaction.recipients)
    return RefusedMail(client, stage, sender, recipients, reply)


def log_refusal(state: ProtocolState, line: bytes | None, reply: Reply) -> None:
    """Log the negative reply to a command line, or to the connection itself if `line` is None.

    It is also passed on for searches and reports, unless the command was unknown or only out of sequence, as a
    pipelined DATA is after its recipients were refused.
    """
    refused = describe_refusal(state, line, reply)
    client = refused.client
    # Event connect.refused: A connection got a negative greeting.
    # Event helo.refused: HELO or EHLO got a negative reply.
    # Event auth.refused: AUTH got a negative reply.
    # Event mail.refused: MAIL got a negative reply.
    # Event rcpt.refused: RCPT got a negative reply.
    # Event data.refused: DATA or BDAT got a negative reply.
    # Event command.refused: A command without an event of its own, or an unknown one, got a negative reply.
    log.info(
        f"{refused.stage}.refused",
        client=client.address,
        user=client.user,
        reply=reply.line,
        sender=refused.sender or "",
        recipient=" ".join(refused.recipients[:RECIPIENTS_LOGGED_MAX]),
        helo=client.helo,
        listener=client.listener,
    )
    if refused.stage != "command" and reply.status != OUT_OF_SEQUENCE:
        state.options.on_refusal(refused)
    if refused.stage == "auth":  # `AuthCommand` reports failed logins, with the name that was tried
        return
    turns_mail_away = refused.stage in MAIL_STAGES and reply.status != OUT_OF_SEQUENCE
    if state.is_own and (reply.setting or turns_mail_away):
        _record_own(state, refused)


def _record_own(state: ProtocolState, refused: RefusedMail) -> None:
    """Pass on the refusal of an own client. A message counts once, however many of its commands are refused."""
    transaction = state.transaction
    is_counted = transaction is not None and transaction.has_refusal
    recipient = refused.recipients[0].lower() if refused.stage == "rcpt" else ""
    state.options.own_refusals.record(refused.client, refused.reply, recipient=recipient, is_counted=is_counted)
    if transaction is not None:
        transaction.has_refusal = True


def _read_address(line: bytes) -> str:
    """Return what stands in the place of the address in a MAIL or RCPT command, however malformed that is."""
    match = _PATH.match(line)
    written = (match[1] or match[2] or b"") if match else b""
    return written.strip()[:ADDRESS_BYTES_MAX].decode(errors="replace")
