"""Handles the SMTP commands that sinks add to the server. This module validates their definitions when the sinks are
loaded, and decides which clients may use each command:

    `peers_only` verbs     for nodes of the cluster, on the mesh listener
    other verbs            on the listeners for clients, for connections from their `origins`

The sink's `rule` setting must also match. The EHLO reply lists a command under the same conditions. All other clients
get the reply for an unknown command.
"""

import asyncio
import re
from collections.abc import Sequence

from smtp_edge.envelope import Client
from smtp_edge.reply import LOCAL_ERROR, Goodbye, Reply
from smtp_edge.sinks.api import Become, Command, Disconnect, Sink, Verb
from smtp_edge.sinks.engine.chain import ConfiguredSink, SinkChain, SinkError, SinkFailure
from smtp_edge.sinks.engine.rules import MessageFacts

ARGUMENT_MAX = 65536
"""Upper bound for `Verb.argument_max`, in octets. No listener accepts longer lines."""
_MAIL = {"HELO", "EHLO", "LHLO", "MAIL", "RCPT", "DATA", "BDAT", "RSET"}
_OTHER = {"NOOP", "VRFY", "HELP", "QUIT", "STARTTLS", "AUTH"}
_HTTP = {"GET", "POST", "PUT", "HEAD", "CONNECT", "OPTIONS", "DELETE"}
BUILT_IN_VERBS = frozenset(_MAIL | _OTHER | _HTTP)
"""The command words that no sink may define: those that the server implements, and the methods of HTTP.

A sink may define a command that the server knows only in order to refuse it.
"""
_EXTENSIONS = {"PIPELINING", "SIZE", "8BITMIME", "SMTPUTF8", "CHUNKING", "BINARYMIME", "DSN", "ENHANCEDSTATUSCODES"}
BUILT_IN_KEYWORDS = frozenset(_EXTENSIONS | {"LIMITS", "REQUIRETLS", "STARTTLS", "AUTH", "XSMTPMESH"})
_NAME = re.compile(r"[A-Z0-9]{1,12}")
_KEYWORD = re.compile(r"[A-Z0-9][A-Z0-9-]*(?: [!-~]+)*")
_TEXT = re.compile(r"[ -~]*(?:\n[ -~]*)*")


# -- at load -----------------------------------------------------------------------------------------------------------


def find_fault(verbs: Sequence[Verb]) -> str:
    """Describe what is wrong with the verbs of a sink. Return an empty string if they are valid."""
    for verb in verbs:
        if not _NAME.fullmatch(verb.name):
            return f"its verb {verb.name!r} is not 1 to 12 upper-case letters and digits"
        if verb.name in BUILT_IN_VERBS:
            return f"its verb {verb.name} is built in"
        if verb.keyword and not _KEYWORD.fullmatch(verb.keyword):
            return f"the keyword {verb.keyword!r} of its verb {verb.name} is not a valid EHLO line"
        if verb.keyword.partition(" ")[0] in BUILT_IN_KEYWORDS:
            return f"the keyword {verb.keyword!r} of its verb {verb.name} is built in"
        if not 0 <= verb.argument_max <= ARGUMENT_MAX:
            return f"argument_max of its verb {verb.name} is not 0 to {ARGUMENT_MAX}"
        if [other.name for other in verbs].count(verb.name) > 1:
            return f"its verb {verb.name} is there twice"
    return ""


def check_sole(configured_sinks: Sequence[ConfiguredSink]) -> None:
    """Raise SinkError if two configured sinks define the same SMTP command."""
    owners: dict[str, str] = {}
    for number, configured in enumerate(configured_sinks):
        if not configured.handles("command"):
            continue
        where = f"sink[{number}] ({configured.name})"
        for verb in configured.sink.verbs:
            if verb.name in owners:
                raise SinkError(f"{owners[verb.name]} and {where} both answer {verb.name}; one verb, one sink")
            owners[verb.name] = where


# -- in a session ------------------------------------------------------------------------------------------------------


class Commands:
    """Dispatches the SMTP commands that sinks have added, for one session. Call `close` when the session ends.

    `peers` is True if the client is another node of the cluster.
    """

    def __init__(self, chain: SinkChain, *, peers: bool) -> None:
        self._chain = chain
        self._by_name = {
            name: (configured, verb) for name, (configured, verb) in chain.verbs.items() if verb.peers_only is peers
        }
        chain.acquire()

    def close(self) -> None:
        """Release the sinks at the end of the session. Call this exactly once."""
        self._chain.release()

    @property
    def verbs(self) -> list[Verb]:
        """All SMTP commands that sinks have added, including those that this client may not use."""
        return [verb for _, verb in self._by_name.values()]

    def keywords(self, client: Client, origin: str) -> list[str]:
        """Return the lines that the sinks add to the EHLO reply. `origin` is the address of the connection."""
        known = [verb.keyword for verb in self.verbs if verb.keyword and self.knows(verb, client, origin)]
        return list(dict.fromkeys(known))

    def knows(self, verb: Verb, client: Client, origin: str) -> bool:
        """Return True if the client may use the verb at this point of the session."""
        if verb.peers_only and not client.peer_id:
            return False
        if verb.origins is not None and not verb.origins.hold(origin):
            return False
        configured, _ = self._by_name[verb.name]
        return configured.rule.select(MessageFacts(client, command=verb.name)) is not None

    async def ask(self, command: Command) -> Reply | Become | None:
        """Pass an SMTP command to the sink that defines it, and return the sink's answer.

        The answer is a 451 reply if the sink fails. Raises Goodbye if the sink ends the session.
        """
        configured, _ = self._by_name[command.verb]
        if not configured.breaker.permits(asyncio.get_running_loop().time()):
            return LOCAL_ERROR
        try:
            answer = await configured.ask("command", _answer(configured.sink, command), (Reply, Become, Disconnect))
        except SinkFailure:
            return LOCAL_ERROR
        if isinstance(answer, Disconnect):
            raise Goodbye(answer.reply)
        return answer


async def _answer(sink: Sink, command: Command) -> Reply | Become | Disconnect | None:
    """Return a sink's answer to a command. Raises ValueError if its reply cannot be sent to a client."""
    answer = await sink.command(command)
    reply = answer.reply if isinstance(answer, Become | Disconnect) else answer
    if isinstance(reply, Reply):
        if reply.code // 100 == 3 or (reply.code == 421 and not isinstance(answer, Disconnect)):
            raise ValueError(f"{reply.code} is not a valid reply to a sink's command")
        if not _TEXT.fullmatch(reply.text):
            raise ValueError("a reply's text must be printable ASCII")
    return answer
