"""The `milter` sink, which passes mail to filters made for Sendmail and Postfix, such as opendkim and rspamd.

The sink uses milter protocol version 6. Once a whole message has arrived, the sink connects to the filter and replays
the session: client, HELO, envelope, header and body. Further messages of that session follow on the same connection.
The sink's rule can therefore select recipients, and clients that send no message cost the filter nothing. This design
has these consequences:

- If the filter defers one recipient, the whole message is deferred, because there is only one reply.
- If the filter is down, hangs, answers wrongly or replaces a protected body, the message stays unchanged.
- The sender is not informed of added or removed recipients. If all are removed, the message is discarded.
- The macro `i` is an id that only this filter sees, because the message has no queue id yet.
- The sink's `timeout` limits the whole exchange, however often the filter asks for more time (PROGRESS).

The answer ACCEPT ends only this filter's checks. The other sinks are still called.

Manual: docs/builtin-sinks.md.
"""

import io
import math
import secrets
import tempfile
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager
from functools import partial
from typing import IO, Literal

import structlog

from smtp_edge import __version__
from smtp_edge.envelope import Client
from smtp_edge.features.builtin_sinks.chunks import regroup
from smtp_edge.features.builtin_sinks.milter.connection import IdleConnections, MilterConnection, parse_address
from smtp_edge.features.builtin_sinks.milter.dialogue import Dialogue
from smtp_edge.features.builtin_sinks.milter.edits import apply_body, apply_changes
from smtp_edge.features.builtin_sinks.milter.macros import (
    client_name,
    known_macros,
    recipient_macros,
    sender_parameters,
    split_field,
)
from smtp_edge.features.builtin_sinks.milter.wire import (
    BODY_BYTES_MAX,
    OFFERED,
    MilterCommand,
    MilterError,
    QuarantineMessage,
    ReplaceBody,
    build_connect,
    build_options,
    build_texts,
    encode,
)
from smtp_edge.sinks.api import Message, OutsideServer, Quarantine, Recipient, Reject, Sink, Verdict, offload
from smtp_edge.sinks.message.fields import make_field

log = structlog.get_logger()

MEMORY_BYTES_MAX = 256 * 1024
"""The largest replacement body that is kept in memory. A larger one goes to a temporary file."""


class Milter(Sink):
    """A sink that passes each message to a milter. Raises ValueError for invalid settings.

    Settings:
        address: Where the filter listens: `unix:/PATH`, `inet:PORT@HOST`, `inet6:PORT@HOST` or `inet:HOST:PORT`.
        signs: The filter signs messages: no sink that changes them may follow.
        owns: Header fields that only this filter may write; they are removed from incoming mail.
        signed: If the filter replaces the body of a signed message: `refuse` (a failure), `strip`, `annotate` or
            `resign`, as for [disclaimer](#disclaimer). `auto` is `annotate` if it has only DKIM or ARC signatures, and
            otherwise `refuse`.
    """

    def __init__(
        self,
        address: str,
        signs: bool = False,
        owns: Sequence[str] = (),
        signed: Literal["auto", "refuse", "strip", "annotate", "resign"] = "auto",
    ) -> None:
        for name in owns:
            make_field(name, "")
        self._address = parse_address(address)
        self._server = OutsideServer(f"the milter at {address}", math.inf, probe=self._probe, errors=(MilterError,))
        self.outside_servers = (self._server,)
        self.always_needs_server = True
        self.signs = signs
        self.owns = tuple(owns)
        self._signed = signed
        self._idle = IdleConnections()

    async def stop(self) -> None:
        """Close the idle connections."""
        self._idle.close()

    async def data(self, message: Message) -> Verdict | None:
        """Send the message to the filter, apply its changes, and return its verdict.

        Raises ServerOut if the filter fails, MilterError if its changes are invalid, and ProtectedError, StoreError or
        MailDataLost if the body cannot be read or replaced.
        """
        message_id = secrets.token_hex(6)
        with tempfile.SpooledTemporaryFile(MEMORY_BYTES_MAX) as new_body:
            async with self._server.call(), self._open_session(message.client, new_body) as session:
                await session.tell(message, message_id, self.node.hostname)
            dialogue = session.dialogue
            message.refused = {recipient: refusal.reply for recipient, refusal in session.refused.items()}
            apply_changes(message, dialogue.changes, leading_space=dialogue.leading_space)
            if dialogue.new_body_bytes is not None:
                new_body.seek(0)
                await apply_body(message, iter(partial(new_body.read, BODY_BYTES_MAX), b""), self._signed)
        verdict = dialogue.verdict or _hold(dialogue)
        word = type(verdict).__name__ if verdict else ""
        changes = len(dialogue.changes)
        new_body_bytes = dialogue.new_body_bytes
        # Event milter.answered: A milter has given its verdict on a message.
        log.info("milter.answered", milter_id=message_id, verdict=word, changes=changes, new_body_bytes=new_body_bytes)
        return verdict

    async def _probe(self) -> None:
        async with self._open_session(Client(""), io.BytesIO()):
            pass

    @asynccontextmanager
    async def _open_session(self, client: Client, new_body: IO[bytes]) -> AsyncIterator[MilterSession]:
        """Yield a negotiated session, on the client's last connection if that is open. Raises OSError, MilterError."""
        connection = self._idle.take(client) or MilterConnection(*await self._server.open_stream(self._address))
        session = MilterSession(connection, new_body)
        try:
            with self._idle.giving_way():
                await session.negotiate()
            yield session
        except BaseException:
            connection.abort()
            raise
        if session.dialogue.may_continue:
            self._idle.keep(client, connection)
        else:
            connection.quit()


def _hold(dialogue: Dialogue) -> Quarantine | None:
    """Return the verdict that holds the message if the filter has asked for a quarantine, or else None."""
    reason = next((change.reason for change in dialogue.changes if isinstance(change, QuarantineMessage)), None)
    if reason is None:
        return None
    return Quarantine(" ".join(reason.decode("utf-8", "replace").split()) or "held by a filter")


class MilterSession:
    """Sends one message to a filter until the filter decides. A replacement body is written to `new_body`."""

    def __init__(self, connection: MilterConnection, new_body: IO[bytes]) -> None:
        self._connection = connection
        self._new_body = new_body
        self._knows_client = connection.options is not None
        self.dialogue = Dialogue(OFFERED)
        self.refused: dict[Recipient, Reject] = {}
        """The recipients that the filter has refused for good."""

    async def negotiate(self) -> None:
        """Negotiate the protocol options with the filter. Call this first. Raises MilterError."""
        connection = self._connection
        if connection.options is None:
            await connection.send(build_options(OFFERED))
            connection.options = await connection.receive()
        self.dialogue.agree(connection.options)

    async def tell(self, message: Message, message_id: str, hostname: str) -> None:
        """Send the client's details, the envelope, the header and the body to the filter. Raises MilterError."""
        client = message.client
        envelope = message.envelope
        macros = known_macros(client, envelope, message_id, hostname, f"smtpmesh {__version__}")
        if self._knows_client:
            await self._connection.send(encode(MilterCommand.ABORT))  # as Postfix does after each message
        else:
            payload = build_connect(client_name(client), client.address, client.port)
            await self._send_command(MilterCommand.CONNECT, payload, macros)
            await self._send_command(MilterCommand.HELO, build_texts(client.helo), macros)
        parameters = sender_parameters(envelope, message.size_bytes)
        await self._send_command(MilterCommand.MAIL, build_texts(f"<{envelope.sender}>", *parameters), macros)
        for recipient in envelope.recipients:
            self.dialogue.refusal = None
            await self._send_command(
                MilterCommand.RCPT, build_texts(f"<{recipient.address}>"), macros | recipient_macros(recipient)
            )
            if self.dialogue.refusal is not None:
                self.refused[recipient] = self.dialogue.refusal
        if self.refused and self.refused.keys() >= set(envelope.recipients):
            self.dialogue.verdict = next(iter(self.refused.values()))
            return
        await self._send_command(MilterCommand.DATA, b"", macros)
        await self._send_header(message, macros)
        await self._send_body(message)
        await self._send_command(MilterCommand.END, b"", macros)

    async def _send_header(self, message: Message, macros: Mapping[str, str]) -> None:
        for field in message.fields:
            name, value = split_field(field.raw, leading_space=self.dialogue.leading_space)
            await self._send_command(MilterCommand.HEADER, build_texts(name, value), {})
        await self._send_command(MilterCommand.EOH, b"", macros)

    async def _send_body(self, message: Message) -> None:
        if not self.dialogue.wants(MilterCommand.BODY):
            return
        async for chunk in regroup(message.body(), BODY_BYTES_MAX):  # each piece costs a round trip
            await self._send_command(MilterCommand.BODY, chunk, {})
            if not self.dialogue.wants(MilterCommand.BODY):
                return

    async def _send_command(self, command: MilterCommand, payload: bytes, macros: Mapping[str, str]) -> None:
        """Send one command to the milter, and process answers until the milter has finished answering that command."""
        dialogue = self.dialogue
        if not dialogue.wants(command):
            return
        await self._connection.send(dialogue.build(command, payload, macros))
        if dialogue.answers(command):
            while True:
                answer = await self._connection.receive()
                if dialogue.take_answer(command, answer):
                    break
                if isinstance(answer, ReplaceBody):
                    await offload(self._new_body.write, answer.chunk)
