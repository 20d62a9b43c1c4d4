"""Turns the requests of the sandbox's subcommands into calls of `SmtpCluster`, and the results into JSON values."""

from __future__ import annotations

import base64
from collections.abc import Callable, Mapping
from typing import Any

from smtp_edge.testing import ClusterError, HostReply, Mail, Node, Provider, SmtpCluster

Answer = dict[str, Any]


class Calls:
    """Answers requests. `addresses` is what `info` says of the sandbox, and `on_change` is told of each fault."""

    def __init__(self, cluster: SmtpCluster, addresses: Mapping[str, Any], on_change: Callable[[str], None]) -> None:
        self._cluster = cluster
        self._addresses = addresses
        self._on_change = on_change

    async def answer(self, method: str, arguments: Mapping[str, Any]) -> Answer:
        """Return the result of a request, or else its `error`."""
        try:
            match method:
                case "info":
                    return self.describe()
                case "mail":
                    return {"mail": list(map(describe_mail, self._cluster.mail))}
                case "wait_for":
                    mail = await self._cluster.wait_for(**arguments)
                    return describe_mail(mail) | {"unmet_faults": self._cluster.unmet_faults}
                case _:
                    return self._play(method, **arguments)
        except (ClusterError, TimeoutError, ValueError) as error:
            return {"error": str(error)}

    def describe(self) -> Answer:
        """Return the addresses, the nodes and the providers of the sandbox."""
        cluster = self._cluster
        return {
            **self._addresses,
            "ca_file": cluster.ca_file,
            "send_options": list(cluster.send_options),
            "nodes": list(map(_describe_node, cluster.nodes.values())),
            "providers": list(cluster.providers),
            "left_out": list(cluster.left_out),
            "doubts": list(cluster.doubts),
        }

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


def describe_mail(mail: Mail) -> Answer:
    """Return the fields of a message, with its bytes in base64."""
    return {
        "provider": mail.provider,
        "node": mail.node,
        "sender": mail.sender,
        "recipients": mail.recipients,
        "at": mail.at,
        "subject": mail.subject,
        "text": mail.text,
        "data": base64.b64encode(mail.data).decode(),
    }


def format_mail(mail: Mapping[str, Any]) -> str:
    """Return the line for a result of `describe_mail`, without the characters that could control a terminal."""
    envelope = f"from <{mail['sender']}> to {', '.join(mail['recipients'])}"
    line = f'provider {mail["provider"]} took "{mail["subject"]}" {envelope} through node {mail["node"]}'
    return "".join(character if character.isprintable() else "?" for character in line)


def _describe_node(node: Node) -> Answer:
    listeners = {name: address._asdict() for name, address in node.listeners.items()}
    return {"name": node.name, "is_running": node.is_running, "config": str(node.config), "listeners": listeners}
