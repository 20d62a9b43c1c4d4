"""Validates and converts the filters, such as sender or age, by which an admin request selects queued deliveries."""

import enum
from collections.abc import Callable, Iterable
from dataclasses import replace
from datetime import datetime, timedelta

from smtp_edge.config.values.sender_names import SenderNames, parse_name, parse_stored_name, read_pasted
from smtp_edge.core.queue.entry import DeliveryState
from smtp_edge.core.queue.search.selection import NULL_SENDER, PlannedMessage, Selection
from smtp_edge.core.queue.wait import Hold, Holder
from smtpmesh.admin.v1 import admin_pb2 as pb

VALUES_MAX = 500
"""Most values in one filter of a request, such as its domains. Each becomes a parameter of an SQL statement."""


class SelectionError(ValueError):
    """A filter in an admin request is not valid. The exception's text gives the reason and lists the valid choices."""


def read_selection(asked: pb.Selection, at: datetime) -> Selection:
    """Convert the filters by which a request selects deliveries. Ages count back from `at`. Raises SelectionError."""
    for kind, values in (
        ("ids", asked.queue_ids),
        ("domains", asked.domains),
        ("senders", asked.senders),
        ("recipients", asked.recipients),
        ("message ids", asked.message_ids),
        ("logins", asked.logins),
        ("clients", asked.clients),
        ("deliveries", asked.deliveries),
    ):
        if len(values) > VALUES_MAX:
            raise SelectionError(f"{len(values)} {kind} are too many: at most {VALUES_MAX}")
    if asked.older_s < 0 or asked.younger_s < 0:
        raise SelectionError("an age is 0 or more")
    if asked.queue_ids and asked.deliveries:
        raise SelectionError("name either messages or single deliveries")
    logins = _read_each(asked.logins, _read_login)
    clients = _read_each(asked.clients, _read_client)
    return Selection(
        queue_ids=tuple(asked.queue_ids) or tuple({item.queue_id for item in asked.deliveries}),
        keys=frozenset((item.queue_id, item.copy) for item in asked.deliveries),
        class_ids=tuple(asked.class_ids),
        domains=_read_each(asked.domains, _read_domain),
        senders=_read_each(asked.senders, _read_sender),
        states=tuple(read_words(asked.states, DeliveryState, "state")),
        before_at=at - timedelta(seconds=asked.older_s) if asked.older_s else None,
        after_at=at - timedelta(seconds=asked.younger_s) if asked.younger_s else None,
        recipients=_read_each(asked.recipients, _read_recipient),
        message_ids=tuple(f"<{message_id.strip('<> ')}>" for message_id in asked.message_ids),
        submitters=tuple(SenderNames(names) for names in (logins, clients) if names),
        hold=_read_hold(asked.hold) if asked.hold else None,
    )


def narrow_to_plan(selection: Selection, plan: pb.PlannedMail) -> Selection:
    """Return a selection that has only the recipients of a plan. Raises SelectionError."""
    planned: dict[str, PlannedMessage] = {}
    for delivery in plan.deliveries:
        message = planned.setdefault(delivery.queue_id, PlannedMessage(delivery.last_copy))
        message.add(delivery.copy, delivery.recipients)
    if not 0 < len(planned) <= VALUES_MAX:
        raise SelectionError(f"a plan is sent in batches of 1 to {VALUES_MAX} messages")
    damaged = tuple({delivery.queue_id for delivery in plan.deliveries if not delivery.recipients})
    return replace(selection, queue_ids=tuple(planned), planned=planned, planned_damaged=damaged)


def read_words[E: enum.Enum](words: Iterable[str], kind: type[E], name: str) -> list[E]:
    """Convert words to members of an enumeration. Raises SelectionError, which lists the valid words."""
    members = []
    for word in words:
        try:
            members.append(kind(word))
        except ValueError:
            known = ", ".join(member.value for member in kind)
            raise SelectionError(f"there is no {name} {word!r}; there are: {known}") from None
    return members


def _read_each(texts: Iterable[str], read: Callable[[str], str]) -> tuple[str, ...]:
    try:
        return tuple(map(read, texts))
    except ValueError as error:
        raise SelectionError(str(error)) from None


def _read_address(text: str) -> str:
    """Read a pasted address or domain. `*@example.org` and `*.example.org`, as settings write them, lose their `*`."""
    bare = read_pasted(text)
    return bare[1:] if bare.startswith(("*@", "*.")) else bare


def _read_domain(text: str) -> str:
    domain = _read_address(text).lower().lstrip("@")
    if "@" in domain:
        raise ValueError(f"{text!r} is an address, and not a domain")
    return domain


def _read_recipient(text: str) -> str:
    recipient = _read_address(text).lower()
    if "@" not in recipient and "." in recipient:  # a name without a domain, such as postmaster, can be one
        raise ValueError(f"{text!r} is not a recipient: write an address, or @domain for a whole domain")
    return recipient


def _read_sender(text: str) -> str:
    sender = _read_address(text or NULL_SENDER)
    if sender != NULL_SENDER and "@" not in sender:
        raise ValueError(f"{text!r} is not a sender: write an address, @domain for a whole domain, or <>")
    return sender


def _read_login(text: str) -> str:
    return parse_name(text if text.startswith("user:") else f"user:{read_pasted(text)}")


def _read_client(text: str) -> str:
    return parse_name(f"client:{text.removeprefix('client:')}")


def _read_hold(text: str) -> Hold:
    """Read a holder, which may be followed by a colon and the name of a stop or a limit. Raises SelectionError."""
    word, colon, name = text.partition(":")
    (holder,) = read_words([word], Holder, "hold")
    if not colon:
        return Hold(holder)
    if not Hold(holder).is_of_sender:
        raise SelectionError("only the holds stop and limit are followed by the name of a sender")
    return Hold(holder, *_read_each([name], parse_stored_name))
