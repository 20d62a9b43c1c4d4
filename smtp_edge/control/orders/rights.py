"""Decides who may give orders to a node, whichever service or journal brings them, and who may read mail. No I/O."""

import enum
from dataclasses import dataclass
from typing import assert_never

from smtp_edge.config.settings import AdminSettings


class Entrance(enum.Enum):
    """The ways by which an order can reach a node."""

    SOCKET = enum.auto()
    """The Unix socket, which only the node's user and root can open."""
    LOOPBACK = enum.auto()
    """`admin.listen` on loopback, where any local user can connect."""
    NETWORK = enum.auto()
    """`admin.listen` on any other address."""
    CLUSTER = enum.auto()
    """The gossip port, or the orders that this node fetches from another one or from the database."""
    MACHINE = enum.auto()
    """The orders that the workers of one machine share."""


@dataclass(frozen=True, slots=True)
class Caller:
    """Somebody who gives an order. Where a certificate is needed, it is valid and not revoked."""

    entrance: Entrance
    node_id: str = ""
    name: str = ""
    runs_node: bool = False
    """False for a program, and for a node that has never joined the gossip."""
    is_for_reader: bool = False
    """True if the caller forwards the call of somebody who may only read."""
    is_for_mail_reader: bool = False
    """True if the caller forwards the call of somebody who may read mail."""


def refuse_orders(caller: Caller, admin: AdminSettings) -> str:
    """Return why a caller may give no orders, or an empty string if it may."""
    match caller.entrance:
        case Entrance.SOCKET | Entrance.MACHINE:
            return ""
        case Entrance.LOOPBACK:
            return (
                "changes are not accepted over loopback, where any local user can connect; use the Unix socket, as"
                " the node's user or as root"
            )
        case Entrance.NETWORK:
            if caller.name in admin.operators or caller.node_id in admin.operators:
                return ""
            named = ", ".join(sorted(set(admin.operators))) or "nobody"
            return f"{caller.name} may read, but not change anything: admin.operators of this node lists {named}"
        case Entrance.CLUSTER:
            # `admin.operators` does not apply, or a member that forwards calls would lend its place in that list.
            if admin.peers != "change":
                return f'accepts no changes from other nodes (admin.peers = "{admin.peers}")'
            if caller.is_for_reader:
                return f"accepts no changes from a caller who may only read at {caller.name}"
            return "" if caller.runs_node else f"accepts no changes from {caller.name}, which does not run a node"
        case _:
            assert_never(caller.entrance)


def refuse_mail(caller: Caller, admin: AdminSettings) -> str:
    """Return why a caller may not read the content of mail, or an empty string if it may. Only an operator can."""
    refusal = refuse_orders(caller, admin)
    match caller.entrance:
        case Entrance.SOCKET | Entrance.MACHINE:
            return ""
        case Entrance.LOOPBACK:
            return "mail cannot be read over loopback, where any local user can connect; use the Unix socket"
        case Entrance.NETWORK:
            if refusal or {caller.name, caller.node_id}.isdisjoint(admin.mail_readers):
                return (
                    f"{caller.name} may not read mail: a certificate must be in admin.operators and"
                    " admin.mail_readers, and a command at another node needs admin.peers_read_mail"
                )
            return ""
        case Entrance.CLUSTER:
            if admin.peers != "change" or not admin.peers_read_mail:
                return 'shows other nodes no mail: it needs admin.peers_read_mail = true and admin.peers = "change"'
            if refusal or not caller.is_for_mail_reader:
                return f"shows mail only to callers at the socket of {caller.name}, or in its admin.mail_readers"
            return ""
        case _:
            assert_never(caller.entrance)
