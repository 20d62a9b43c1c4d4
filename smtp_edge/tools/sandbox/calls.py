"""Turns the requests of commands and HTTP clients into calls of `SmtpCluster`, and the results into JSON values."""

import asyncio
from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding
from yarl import URL

from smtp_edge.base.runtime.tls_context import create_client_context
from smtp_edge.base.smtp.address import SyntaxFault, parse_mailbox
from smtp_edge.testing import ClusterError, HostReply, Mail, Node, Provider, SmtpCluster
from smtp_edge.tools.sandbox.arguments import Info, ListMail, Reset, Send, WaitFor, parse_call
from smtp_edge.tools.sandbox.descriptions import describe_mail
from smtp_edge.tools.submit import SubmissionEndpoint, SubmitError, build_message, submit

Answer = dict[str, Any]
HOSTNAME = "sandbox.test"


class Calls:
    """Answers requests. `addresses` returns those that `info` gives a caller, and `on_change` is told of each fault.

    A fault or a reset blocks the event loop, so that no client meets the cluster halfway through it.
    """

    def __init__(
        self,
        cluster: SmtpCluster,
        addresses: Callable[[URL | None], Answer],
        on_change: Callable[[str], None],
        *,
        accept_doubts: bool,
    ) -> None:
        self._cluster = cluster
        self._addresses = addresses
        self._on_change = on_change
        self._accept_doubts = accept_doubts
        self._tls = create_client_context(Path(cluster.ca_file))
        certificate = x509.load_pem_x509_certificate(Path(cluster.ca_file).read_bytes())  # the file also has the key
        self._ca_pem = certificate.public_bytes(Encoding.PEM).decode()
        self._waits: set[asyncio.Task[Mail]] = set()
        self._is_general_address_used = False
        self._reported_count = 0

    async def answer(self, method: str, arguments: object, url: URL | None = None) -> Answer:
        """Return the result of a request, or else its `error`. `url` is that of a request by HTTP."""
        try:
            match call := parse_call(method, arguments):
                case Info():
                    return self.describe(url)
                case ListMail():
                    return {"mail": list(map(describe_mail, self._cluster.mail))}
                case Send():
                    return await self._send(call)
                case WaitFor():
                    return await self._wait_for(**msgspec.to_builtins(call))
                case Reset():
                    return self._reset()
                case _:
                    return self._play(method, **msgspec.to_builtins(call))
        except (ClusterError, SubmitError, TimeoutError, ValueError) as error:
            return {"error": str(error)}

    def record_general_client(self) -> None:
        """Record that a client has used the address that names no listener."""
        self._is_general_address_used = True

    def read_new_mail(self) -> list[Answer]:
        """Return the messages that have arrived since the last call."""
        arrived = self._cluster.mail[self._reported_count :]
        self._reported_count += len(arrived)
        return list(map(describe_mail, arrived))

    def describe(self, url: URL | None = None) -> Answer:
        """Return the addresses, the nodes and the providers of the sandbox."""
        cluster = self._cluster
        return {
            **self._addresses(url),
            "ca_file": cluster.ca_file,
            "ca_pem": self._ca_pem,
            "send_options": list(cluster.send_options),
            "providers": list(cluster.providers),
            "left_out": list(cluster.left_out),
            "doubts": self._list_doubts(),
            "broken": [name for name, provider in cluster.providers.items() if provider.is_broken],
            "blocked": {name: provider.blocked_nodes for name, provider in cluster.providers.items()},
        }

    def describe_bypass(self) -> str:
        """Return why the general address does not do for this configuration, and the remedy."""
        names = list(self._cluster.listener_terms)
        port = self._addresses(None)["port"]
        return (
            f"port {port} leads to the listener {names[0]}, but the user or listener matters to "
            f"{', '.join(self._cluster.bypassed)}: send to the port that `info` gives for your application's listener "
            f"({', '.join(names)})"
        )

    def _list_doubts(self) -> list[str]:
        doubts = list(self._cluster.doubts)
        if self._cluster.bypassed and self._is_general_address_used:
            doubts.append(f"{self.describe_bypass()}, after a `reset`")
        return doubts

    def _check_doubts(self, *, accepted: bool) -> None:
        """Raise ClusterError if mail may take another way than it really does, unless the user accepts that."""
        doubts = self._list_doubts()
        if accepted or self._accept_doubts or not doubts:
            return
        lines = ["mail may take another way here than in your real cluster:", *(f"- {text}" for text in doubts)]
        if self._cluster.doubts:
            lines.append("Give `sinks` and `settings` when you start the sandbox, as --sinks NAME and --settings TOML.")
        lines.append("To test all the same, give --accept-doubts to `start` or `wait-for`.")
        raise ClusterError("\n".join(lines))

    async def _wait_for(self, *, accept_doubts: bool = False, **patterns: Any) -> Answer:
        self._check_doubts(accepted=accept_doubts)
        wait = asyncio.create_task(self._cluster.wait_for(**patterns))
        self._waits.add(wait)
        try:
            await asyncio.wait([wait])
        finally:
            self._waits.discard(wait)
            wait.cancel()
        if wait.cancelled():
            raise ClusterError("the sandbox was reset during the wait")
        mail = describe_mail(wait.result())
        self._check_doubts(accepted=accept_doubts)  # the client may have come during the wait
        return mail | {"unmet_faults": self._cluster.unmet_faults}

    def _reset(self) -> Answer:
        for wait in self._waits:  # they would use up the next test's mail
            wait.cancel()
        self._on_change("reset")
        self._reported_count = 0
        self._is_general_address_used = False
        return {"done": self._cluster.reset().text}

    async def _send(self, call: Send) -> Answer:
        """Submit a test message, and return the node's replies without waiting for the delivery."""
        listener = call.listener or self._choose_listener(logs_in=bool(call.user))
        host, port = self._cluster.node(call.node).listener(listener)
        terms = self._cluster.listener_terms[listener]
        if terms.protocol != "smtp":
            raise ClusterError(f"the listener {listener} does not speak SMTP")
        logs_in = call.user or terms.login == "required"
        login = (call.user or "test", "any") if logs_in else None
        recipients = [call.to] if isinstance(call.to, str) else call.to
        sender = "" if call.sender == "<>" else call.sender
        for address in [*recipients, sender] if sender else recipients:
            _check_address(address)
        content, message_id = build_message(b"", sender, recipients, call.subject, 0, HOSTNAME)
        endpoint = SubmissionEndpoint(host, port, terms.tls, self._tls, HOSTNAME)
        sent = await asyncio.to_thread(submit, endpoint, sender, recipients, content, message_id, login)
        for step, code, text in sent.replies:
            if code >= 400:
                raise ClusterError(f"the node has refused {step}: {code} {text}")
        return sent.describe()

    def _choose_listener(self, *, logs_in: bool) -> str:
        for name, terms in self._cluster.listener_terms.items():
            if not logs_in or terms.login != "none":
                return name
        raise ClusterError("no listener takes a login" if logs_in else "there is no listener")

    def _play(self, fault: str, target: str, **options: Any) -> Answer:
        """Call the method `fault` of a provider or node."""
        servers: list[Provider | Node] = [*self._cluster.providers.values(), *self._cluster.nodes.values()]
        able = {server.name: server for server in servers if hasattr(server, fault)}
        if target not in able:
            raise ClusterError(f"this command takes one of {', '.join(able)}, not {target!r}")
        if fault == "answer":
            done = self._cluster.provider(target).answer(HostReply(options.pop("reply"), **options))
        else:
            done = getattr(able[target], fault)(**options)
        self._on_change(done.text)
        return {"done": done.text}


def _check_address(address: str) -> None:
    try:
        parse_mailbox(address)
    except SyntaxFault as fault:
        raise ValueError(f"{address!r} is not an address: {fault}") from None
