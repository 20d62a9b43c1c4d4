"""Runs a handler class that was written for aiosmtpd as a sink.

As in aiosmtpd, one handler object serves all clients, each connection has its own `Session`, and each transaction its
own `Envelope`. The hooks are called after the node's own checks have accepted a command. A 4yz or 5yz status becomes
the client's reply; after a 2yz status the node continues as usual. `docs/sinks.md` lists the differences.

The hooks are specified in the chapter "Handlers" of aiosmtpd's manual.
"""

import argparse
import asyncio
import copy
import inspect
import re
from collections.abc import Awaitable, Mapping
from typing import Any, NoReturn

import structlog

from smtp_edge.base.runtime.async_methods import check_async, is_async
from smtp_edge.base.smtp.aiosmtpd_names import handlers, smtp
from smtp_edge.config.values.arguments import read_signature
from smtp_edge.envelope import BodyType, Client, Envelope, Recipient
from smtp_edge.reply import Reply, clean_text
from smtp_edge.sinks.api import Delivery, Disconnect, Message, Reject, Sink, TempFail, Verdict

log = structlog.get_logger()

EVENTS_BY_HOOK = {
    "handle_HELO": ("helo", "mail"),
    "handle_EHLO": ("helo", "mail"),
    "handle_MAIL": ("mail", "rcpt", "data"),
    "handle_RCPT": ("rcpt", "data"),
}
"""Maps each aiosmtpd hook to the sink events at which a handler with that hook must be called.

Besides the event that calls the hook, these are the later events at which the hook's changes to the session or envelope
take effect.
"""
REFUSED_HOOKS = {
    "handle_AUTH": "the listener checks passwords: use its `auth` or `auth_users`",
    "handle_PROXY": "the listener reads PROXY headers: use its `proxy_networks`",
    "handle_STARTTLS": "the listener does the TLS handshake: use its `tls` and `tls_required`",
}
"""The aiosmtpd hooks that are not supported, each with advice for the operator.

A handler that has one is refused, because ignoring the hook could admit a client that the handler would keep out.
"""
IGNORED_HOOKS = ("handle_NOOP", "handle_QUIT", "handle_RSET", "handle_VRFY")
NULL_SENDER = "<>"
"""The value of aiosmtpd's `envelope.mail_from` for an empty envelope sender."""
_OK = "250 OK"
_STATUS_LINE = re.compile(r"([245]\d\d)(?:[ -](?:([245]\.\d{1,3}\.\d{1,3})(?: |$))?(.*))?")


def is_handler(candidate: type) -> bool:
    """Return True if a class has any of aiosmtpd's handler methods, such as `handle_DATA`."""
    return any(hasattr(candidate, hook) for hook in (*EVENTS_BY_HOOK, "handle_DATA", *REFUSED_HOOKS))


class HandlerSink(Sink):
    """An adapter that runs an aiosmtpd handler class as a sink. An SMTP session calls its copy from `begin_session`.

    `settings` are the keyword arguments of the handler's constructor, apart from `final_delivery`, `decode_data` and
    `from_cli`. Raises TypeError if the constructor does not accept them, and ValueError for an unsupported handler.
    """

    def __init__(self, handler_class: type[Any], settings: Mapping[str, Any]) -> None:
        _check_class(handler_class)
        self._handler_class = handler_class
        self._arguments = dict(settings)
        self._final_delivery = self._take_flag("final_delivery")
        self._decode_data = self._take_flag("decode_data")
        self._cli_arguments = self._arguments.pop("from_cli", None)
        if self._cli_arguments is None:
            read_signature(handler_class).bind(**self._arguments)
        elif self._arguments or not isinstance(self._cli_arguments, list) or not hasattr(handler_class, "from_cli"):
            raise ValueError("from_cli is a list of words for the handler's from_cli(), in place of other arguments")
        events = {event for hook, needed in EVENTS_BY_HOOK.items() if hasattr(handler_class, hook) for event in needed}
        if hasattr(handler_class, "handle_DATA"):
            events.add("deliver" if self._final_delivery else "data")
        elif self._final_delivery:
            raise ValueError("final_delivery needs a handler with handle_DATA")
        self.events = tuple(events)
        self._tls: str | None = None
        self._hello_seen = False

    def _take_flag(self, name: str) -> bool:
        """Return the boolean setting `name`, which is meant for this adapter. Raises ValueError for another type.

        The setting is removed from the handler's arguments, unless its constructor has a parameter of that name.
        """
        value = self._arguments.get(name, False)
        if not isinstance(value, bool):
            raise ValueError(f"{name} is true or false, not {value!r}")
        if name not in read_signature(self._handler_class).parameters:
            self._arguments.pop(name, None)
        return value

    async def start(self) -> None:
        """Create the handler object.

        The constructor cannot do this, because handlers such as `AsyncMessage` store the running event loop.
        """
        name = self._handler_class.__qualname__
        if self._cli_arguments is None:
            handler = self._handler_class(**self._arguments)
        else:
            handler = self._handler_class.from_cli(_Parser(prog=name), *map(str, self._cli_arguments))
        self._server = _Server(
            handler,
            hostname=self.node.hostname,
            enable_SMTPUTF8=True,
            decode_data=self._decode_data,
            loop=asyncio.get_running_loop(),
        )
        for hook in IGNORED_HOOKS:
            if hasattr(handler, hook):
                # Event sink.hook_ignored: An aiosmtpd handler has a hook that is never called.
                log.warning("sink.hook_ignored", handler=name, hook=hook, reason="the node answers this command itself")

    def begin_session(self) -> HandlerSink:
        """Return a copy of the started sink that has the state which aiosmtpd keeps for one connection."""
        session = copy.copy(self)
        session._server = copy.copy(self._server)
        session.begin_transaction()
        return session

    def begin_transaction(self) -> None:
        """Clear the state of the previous mail transaction.

        This is called at every MAIL command, even if the sink's rule does not match that command.
        """
        self._envelope = self._server.envelope = smtp.Envelope()
        self._given_sender: str | None = None
        """The envelope sender as the client gave it in MAIL, or None if the handler was not called for that command."""
        self._appended: dict[str, list[str]] = {}
        """For each recipient that `handle_RCPT` accepted, the addresses that it appended to `rcpt_tos`."""

    async def helo(self, client: Client) -> Verdict | None:
        """Run aiosmtpd's HELO or EHLO command, which calls the handler's hook, and turn its reply into a verdict."""
        server = self._server
        self._update_session(client, set_name=False)
        self._hello_seen = False
        server.last_pushed = None

        async def answer() -> object:
            await (server.smtp_EHLO if self._session.extended_smtp else server.smtp_HELO)(client.helo)
            return server.last_pushed

        reply = await self._get_reply(answer())
        self._hello_seen = True  # stays False if the hook fails, as the session may go on nevertheless
        return _to_verdict(reply)

    async def mail(self, client: Client, envelope: Envelope) -> Verdict | None:
        """Call `handle_MAIL`. Refuse the command if the hello hook has not set `session.host_name`."""
        self._update_session(client)
        if not self._session.host_name:
            return Reject("EHLO or HELO first", 503, "5.5.1")
        self._envelope.smtp_utf8 = envelope.smtputf8
        address = envelope.sender or NULL_SENDER
        reply = await self._call("MAIL", address, _build_mail_options(envelope))
        self._given_sender = address  # stays None if the hook fails, since `on_failure` may let the session go on
        if reply is None:
            self._set_sender(envelope)
        return _to_verdict(reply)

    async def rcpt(self, client: Client, envelope: Envelope, recipient: Recipient) -> Verdict | None:
        """Call `handle_RCPT`. Refuse the command if `handle_MAIL` has not set `envelope.mail_from`."""
        self._update_transaction(client, envelope)
        if not self._envelope.mail_from:
            return Reject("MAIL first", 503, "5.5.1")
        accepted = [address for item in envelope.recipients[:-1] for address in self._appended.get(item.address, ())]
        self._envelope.rcpt_tos = accepted.copy()
        reply = await self._call("RCPT", recipient.address, [])
        if reply is None:
            self._appended[recipient.address] = [recipient.address]
        elif reply.positive:
            self._appended[recipient.address] = self._envelope.rcpt_tos[len(accepted) :]
        return _to_verdict(reply)

    async def data(self, message: Message) -> Verdict | None:
        """Apply the sender and recipients that `handle_MAIL` and `handle_RCPT` have set, then call `handle_DATA`."""
        envelope = message.envelope
        self._update_transaction(message.client, envelope)
        replacements = [(item, self._appended.get(item.address, [item.address])) for item in envelope.recipients]
        self._envelope.rcpt_tos = [address for _, addresses in replacements for address in addresses]
        if not self._envelope.rcpt_tos:
            return Reject("no valid recipients", 503, "5.5.1")
        for recipient, addresses in replacements:
            self._replace_recipient(message, recipient, addresses)
        sender = self._envelope.mail_from
        if sender and self._given_sender not in (None, sender):
            message.set_sender("" if sender == NULL_SENDER else sender)
        self._envelope.mail_from = message.envelope.sender or NULL_SENDER  # an earlier sink may have changed it
        if self._final_delivery or not hasattr(self._handler_class, "handle_DATA"):
            return None
        return _to_verdict(await self._call_data(b"".join([chunk async for chunk in message.content()])))

    def _replace_recipient(self, message: Message, recipient: Recipient, addresses: list[str]) -> None:
        """Give the message the addresses that `handle_RCPT` has put in the place of a recipient."""
        if recipient.address not in self._envelope.rcpt_tos:
            # Event sink.recipient_replaced: An aiosmtpd handler has replaced a recipient.
            log.info("sink.recipient_replaced", recipient=recipient.address, by=addresses)
            message.remove_recipient(recipient.address)
        for address in addresses:
            if address != recipient.address:
                message.add_recipient(address, notify=recipient.notify)

    async def deliver(self, delivery: Delivery) -> Reply:
        """Call `handle_DATA` for a stored message, in a session that knows only the client's address and HELO name."""
        session = self.begin_session()
        words = delivery.client.split()
        address = words[0] if words else ""
        helo = words[1] if len(words) > 1 else ""
        session._update_transaction(Client(address, helo=helo), delivery.envelope)
        session._envelope.rcpt_tos = [item.address for item in delivery.envelope.recipients]
        return await session._call_data(await delivery.read()) or _parse_status(_OK)

    def _update_session(self, client: Client, *, set_name: bool = True) -> None:
        """Copy what is known about the client into the `Session`. As in aiosmtpd, STARTTLS begins a new one."""
        if client.tls != self._tls:
            self._session = self._server.session = smtp.Session(self._server.loop)
            self._tls = client.tls
            self._hello_seen = False
            version, _, cipher = client.tls.partition(" ")
            self._session.ssl = {"cipher": (cipher, version, None)} if client.tls else None
        session: Any = self._session  # aiosmtpd declares `peer` as a string, but stores a tuple
        session.peer = (client.address, client.port)
        session.extended_smtp = client.protocol != "SMTP"
        if set_name and not self._hello_seen:
            session.host_name = client.helo
        if client.user and not session.authenticated:
            session.authenticated = True
            session.auth_data = smtp.LoginPassword(client.user.encode(), b"")

    def _update_transaction(self, client: Client, envelope: Envelope) -> None:
        """Bring aiosmtpd's session up to date, and give its envelope the sender if the handler has not seen MAIL."""
        self._update_session(client)
        if self._given_sender is None and self._envelope.mail_from is None:
            self._set_sender(envelope)

    def _set_sender(self, envelope: Envelope) -> None:
        """Copy the sender and the MAIL parameters to aiosmtpd's envelope, as aiosmtpd does without `handle_MAIL`."""
        self._envelope.mail_from = envelope.sender or NULL_SENDER
        self._envelope.smtp_utf8 = envelope.smtputf8
        self._envelope.mail_options.extend(_build_mail_options(envelope))

    async def _call_data(self, content: bytes) -> Reply | None:
        self._envelope.original_content = content
        self._envelope.content = content.decode("utf-8", "surrogateescape") if self._decode_data else content
        try:
            return await self._call("DATA")
        finally:
            self.begin_transaction()  # an idle session must not keep the message in memory

    async def _call(self, command: str, *arguments: object) -> Reply | None:
        """Call the hook for a command. Return None if there is no hook, or if it asks for the default behaviour."""
        hook = getattr(self._server.event_handler, f"handle_{command}", None)
        if hook is None:
            return None
        return await self._get_reply(hook(self._server, self._session, self._envelope, *arguments))

    async def _get_reply(self, call: Awaitable[object]) -> Reply | None:
        """Await a hook and parse its status. An exception goes to `handle_exception`, if the handler has one."""
        try:
            status = await call
        except Exception as error:
            handle_exception = getattr(self._server.event_handler, "handle_exception", None)
            if handle_exception is None:
                raise
            status = handle_exception(error)
            if inspect.isawaitable(status):  # aiosmtpd awaits it, although its manual calls it synchronous
                status = await status
        return None if status is smtp.MISSING else _parse_status(status)


class _Server(smtp.SMTP):
    """A stand-in for the `server` argument of aiosmtpd's hooks.

    Text that a hook pushes to it never reaches the client.
    """

    last_pushed: str | bytes | None = None

    async def push(self, status: str | bytes) -> None:
        self.last_pushed = status


class _Parser(argparse.ArgumentParser):
    """A stand-in for the argument parser that aiosmtpd passes to a handler's `from_cli` method."""

    def error(self, message: str) -> NoReturn:
        raise ValueError(message)


def _check_class(handler_class: type) -> None:
    """Raise ValueError if a handler class is abstract, or has a hook that would not work here."""
    if inspect.isabstract(handler_class):
        missing = ", ".join(sorted(getattr(handler_class, "__abstractmethods__", ())))
        raise ValueError(f"{handler_class.__name__} is abstract: use a subclass that has {missing}")
    for name, member in inspect.getmembers(handler_class):
        mechanism = name.startswith("auth_") and inspect.iscoroutinefunction(member)
        if mechanism or name in REFUSED_HOOKS:
            advice = REFUSED_HOOKS["handle_AUTH" if mechanism else name]
            raise ValueError(f"the aiosmtpd hook {name} would never be called, because {advice}")
    check_async(handler_class, (*EVENTS_BY_HOOK, "handle_DATA", "handle_exception"))
    if issubclass(handler_class, handlers.AsyncMessage):
        check_async(handler_class, ("handle_message",))
    elif (
        issubclass(handler_class, handlers.Message)
        and handler_class.handle_DATA is handlers.Message.handle_DATA
        and is_async(handler_class.handle_message)
    ):
        raise ValueError("handle_message is async and would never run: derive from AsyncMessage instead of Message")


def _build_mail_options(envelope: Envelope) -> list[str]:
    """Return those of the envelope's MAIL parameters that aiosmtpd supports, in the form of its `mail_options`."""
    body = [] if envelope.body_type is BodyType.SEVEN_BIT else [f"BODY={envelope.body_type.value}"]
    return [*body, "SMTPUTF8"] if envelope.smtputf8 else body


def _parse_status(status: object) -> Reply:
    """Parse what a hook has returned, such as `550 no such user`. Raises ValueError if it is not an SMTP reply."""
    text = status.decode("utf-8", "replace") if isinstance(status, bytes) else status
    lines = [_STATUS_LINE.fullmatch(line) for line in text.splitlines()] if isinstance(text, str) else []
    matches = [match for match in lines if match is not None]
    if not matches or len(matches) < len(lines):
        raise ValueError(f"the handler returned {status!r} instead of a reply such as '250 OK'")
    code = matches[-1][1]
    enhanced_status = matches[-1][2] or ""
    words = clean_text(" ".join(match[3] for match in matches if match[3]))
    return Reply(int(code), words, enhanced_status if enhanced_status[:1] == code[0] else f"{code[0]}.0.0")


def _to_verdict(reply: Reply | None) -> Verdict | None:
    """Convert a handler's reply to a sink's verdict. A positive reply, or none, lets the session go on."""
    if reply is None or reply.positive:
        return None
    if reply.code == 421:
        return Disconnect(reply.text)
    return (TempFail if reply.transient else Reject)(reply.text, reply.code, reply.status)
