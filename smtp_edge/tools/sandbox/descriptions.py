"""Describes the sandbox's messages and listeners, as JSON objects and as lines of text."""

import base64
from collections.abc import Mapping
from typing import Any

from smtp_edge.config.values.endpoints import Endpoint
from smtp_edge.testing import Mail

TLS_WORDS = {"none": "no TLS", "starttls": "STARTTLS", "implicit": "implicit TLS"}
LOGIN_WORDS = {"none": "no login", "optional": "takes any login", "required": "needs a login, and takes any"}


def describe_arrival(mail: Mail) -> dict[str, Any]:
    """Return the envelope of a message, and where and when it has arrived."""
    return {
        "provider": mail.provider,
        "node": mail.node,
        "sender": mail.sender,
        "recipients": mail.recipients,
        "at": mail.at,
    }


def describe_mail(mail: Mail) -> dict[str, Any]:
    """Return the fields of a message, with its bytes in base64."""
    return {
        **describe_arrival(mail),
        "subject": mail.subject,
        "text": mail.text,
        "data": base64.b64encode(mail.data).decode(),
    }


def format_mail(mail: Mapping[str, Any]) -> str:
    """Return the line for a result of `describe_mail`, without the characters that could control a terminal."""
    envelope = f"from <{mail['sender']}> to {', '.join(mail['recipients'])}"
    line = f'provider {mail["provider"]} took "{mail["subject"]}" {envelope} through node {mail["node"]}'
    return "".join(character if character.isprintable() else "?" for character in line)


def format_listener(name: str, listener: Mapping[str, Any]) -> str:
    """Return the line for one of the `listeners` of `info`."""
    terms = f"{listener['protocol'].upper()}; {TLS_WORDS[listener['tls']]}; {LOGIN_WORDS[listener['login']]}"
    return f"{name} at {Endpoint(listener['host'], listener['port'])} ({terms})"


def format_node(node: Mapping[str, Any]) -> str:
    """Return the line with the own addresses of one of the `nodes` of `info`."""
    addresses = (f"{Endpoint(item['host'], item['port'])} ({name})" for name, item in node["listeners"].items())
    return f"{node['name']} at {', '.join(addresses) or 'no address'}"
