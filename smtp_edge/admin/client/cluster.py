"""Makes any admin call at all nodes of a cluster, or at named ones, and says which nodes did not answer and why.

The caller connects to one or more *entries*, which usually are the worker processes of its own machine. The first entry
that answers lists the members of the cluster, and forwards the calls to them (`forwarding.py`). All nodes are asked at
the same time, so nodes that hang cost their timeout only once.
"""

import copy
import threading
from collections.abc import Callable, Collection, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import partial
from typing import Never

from smtp_edge.admin.client.answers import CallError, Entry, Failure, NodeAnswer, NoLinkError, UnreachableError
from smtp_edge.admin.client.connection import AdminClient
from smtp_edge.admin.client.node_client import NodeClient
from smtp_edge.admin.wording import omit_events
from smtp_edge.config.values.endpoints import ClusterFiles, Endpoint
from smtpmesh.admin.v1 import admin_pb2 as pb

THREADS_MAX = 64
"""The most nodes that are asked at the same time. Further nodes wait for their turn."""
FAILURES = {
    "PERMISSION_DENIED": Failure.CLOSED,
    "UNIMPLEMENTED": Failure.CLOSED,
    "NOT_FOUND": Failure.ABSENT,
    "ABORTED": Failure.BUSY,
}
"""The meaning of gRPC status codes. Any other code is `Failure.REFUSED`."""
OTHER_NODES = "other nodes"
"""The name under which the rest of the cluster is reported if no entry can list its members."""


type Ask[T] = Callable[[NodeClient], T]
"""A function that makes one or more calls at a node, and returns their result, which must not be None."""
Listing = NodeAnswer[pb.ListNodesResponse]
"""An entry's answer to the question for the members of its cluster."""


class Cluster:
    """Blocking access to the admin services of all nodes. Several threads may use it at once.

    With `files`, a node that refuses forwarded calls is called at its own `admin.listen` if that is a network address.
    The caller then shows its own certificate, so the node's `admin.operators` decides what it may change.
    """

    def __init__(self, entries: Sequence[Entry], files: ClusterFiles | None = None) -> None:
        self._entries = entries
        self._files = files
        self._clients: dict[str, AdminClient] = {}
        self._names: dict[str, str] = {}
        """The name that the node at each address last gave, so that it is recognised when it falls silent."""
        self._lock = threading.Lock()
        self._user = ""

    def __enter__(self) -> Cluster:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def act_for(self, user: str) -> Cluster:
        """Return access over the same connections, whose changes the nodes record under the name of `user`."""
        cluster = copy.copy(self)
        cluster._user = user
        return cluster

    def close(self) -> None:
        """Close all connections."""
        with self._lock:
            clients = self._clients
            self._clients = {}
        for client in clients.values():
            client.close()

    def ask_entries[T](self, ask: Ask[T]) -> list[NodeAnswer[T]]:
        """Call `ask` for each entry and for no other node, and return the answers in the order of the entries."""
        self._entries = [entry.prefer_socket() for entry in self._entries]  # a node may start after its console
        return _run_all([partial(self._ask_entry, entry, entry.worker, ask) for entry in self._entries])

    def ask[T](
        self, ask: Ask[T], *, nodes: Collection[str] = (), changes: bool = False, with_stopped: bool = False
    ) -> list[NodeAnswer[T]]:
        """Call `ask` once for every node, or for the named nodes, each in a thread. Failures are returned as answers.

        The entries come first, and the other nodes follow by name. The name of a machine with several workers stands
        for all of them. Nodes that have left are asked only by name or `with_stopped`. A node other than an entry is
        `required` if it was named, or if `ask` makes `changes` and the cluster is operated as one, which the first
        entry shows by allowing changes from its own peers.
        """
        listings = self.ask_entries(lambda client: client.ListNodes(pb.ListNodesRequest(brief=True)))
        for forwarder, listing in zip(self._entries, listings, strict=True):
            if listing.value is not None:
                required = bool(nodes) or (changes and listing.value.peers == "change")
                selected = _select_members(listing.value.nodes, nodes, with_stopped=with_stopped)
                jobs = self._plan_calls(listings, forwarder, selected, ask, nodes, required=required)
                return [*_run_all(jobs), *_refuse_unknown(listing.value.nodes, nodes)]
        return self._ask_without_members(listings, ask, nodes)

    def _plan_calls[T](
        self,
        listings: Sequence[Listing],
        forwarder: Entry,
        selected: Sequence[pb.Node],
        ask: Ask[T],
        nodes: Collection[str],
        *,
        required: bool,
    ) -> list[Callable[[], NodeAnswer[T]]]:
        """Return a job for each selected member. Nodes other than entries are called through `forwarder`."""
        selected_names = {member.name for member in selected}

        jobs: list[Callable[[], NodeAnswer[T]]] = []
        entry_names = set()
        for entry, listing in zip(self._entries, listings, strict=True):
            member_name = self._learn_name(entry, listing)
            entry_names.add(member_name)
            if not nodes or member_name in selected_names:
                jobs.append(self._plan_entry_call(entry, listing, ask))
        jobs += [
            partial(self._ask_member, forwarder, member, ask, required=required)
            for member in selected
            if member.name not in entry_names
        ]
        return jobs

    def _learn_name(self, entry: Entry, listing: Listing) -> str:
        """Remember the name under which an entry is reported, and return the name that it has among the members.

        `listing` is the entry's answer to `ListNodes`. The two names differ if the caller's configuration gives the
        node another name than the one with which it runs.
        """
        members = listing.value.nodes if listing.value else ()
        own_name = next((member.name for member in members if member.self), "")
        reported_name = entry.worker or own_name or self._names.get(entry.address, "")
        self._names[entry.address] = reported_name
        return own_name or reported_name

    def _plan_entry_call[T](self, entry: Entry, listing: Listing, ask: Ask[T]) -> Callable[[], NodeAnswer[T]]:
        """Return a job that calls `ask` for an entry, or that repeats the failure of an entry which was silent."""
        name = self._names[entry.address]
        if listing.failure is Failure.SILENT:  # a second call would wait for the timeout again
            return lambda: replace(_keep_failure(listing), node=name)
        return partial(self._ask_entry, entry, name, ask)

    def _ask_without_members[T](
        self, listings: list[Listing], ask: Ask[T], nodes: Collection[str]
    ) -> list[NodeAnswer[T]]:
        """Ask only the entries, because none of them could list the members. `listings` holds their failures."""
        if nodes or all(listing.failure in (Failure.SILENT, Failure.CLOSED) for listing in listings):
            return [_keep_failure(listing) for listing in listings]
        reason = f"cannot be listed: {listings[0].reason}"
        return [*self.ask_entries(ask), NodeAnswer(OTHER_NODES, failure=Failure.SILENT, reason=reason, required=False)]

    def _ask_entry[T](self, entry: Entry, name: str, ask: Ask[T]) -> NodeAnswer[T]:
        client = NodeClient(partial(self._send_to_entry, entry), name, local=True)
        return replace(_try(ask, client), local=True, worker=entry.worker)

    def _ask_member[T](self, entry: Entry, member: pb.Node, ask: Ask[T], *, required: bool) -> NodeAnswer[T]:
        client = NodeClient(partial(self._send_to_member, entry, member), member.name)
        answer = _try(ask, client)
        return replace(answer, required=required, peer_rights=member.peer_rights, has_left=not _is_expected(member))

    def _send_to_entry(self, entry: Entry, method: str, request: bytes, timeout_s: float) -> bytes:
        try:
            return self._connect(entry).send(method, request, timeout_s, self._user)
        except UnreachableError:
            with self._lock:  # the node may return with another certificate; other threads may still use the client
                self._clients.pop(entry.address, None)
            raise

    def _send_to_member(self, entry: Entry, member: pb.Node, method: str, request: bytes, timeout_s: float) -> bytes:
        """Call a member through `entry`. If the call is not allowed that way, try the member's own admin address."""
        try:
            return self._connect(entry).forward(member.node_id, method, request, timeout_s, self._user)
        except CallError as error:
            if FAILURES.get(error.code) is not Failure.CLOSED or self._files is None or not member.admin_address:
                raise
        return self._send_to_entry(Entry(member.admin_address, self._files), method, request, timeout_s)

    def _connect(self, entry: Entry) -> AdminClient:
        """Return the connection to an admin service. Raises UnreachableError or CallError."""
        with self._lock:
            client = self._clients.get(entry.address)
        if client is not None:
            return client
        fresh = AdminClient(entry.address, entry.files)  # may wait for the network, so the lock is not held
        with self._lock:
            client = self._clients.setdefault(entry.address, fresh)
        if client is not fresh:
            fresh.close()
        return client


def _try[T](ask: Ask[T], client: NodeClient) -> NodeAnswer[T]:
    """Call `ask` for one node, and return its result or its failure as an answer."""
    try:
        return NodeAnswer(client.node, ask(client))
    except UnreachableError as error:
        is_running = isinstance(error, NoLinkError)
        return NodeAnswer(client.node, failure=Failure.SILENT, reason=str(error), is_running=is_running)
    except CallError as error:
        return NodeAnswer(client.node, failure=FAILURES.get(error.code, Failure.REFUSED), reason=str(error))


def _keep_failure(listing: Listing) -> NodeAnswer[Never]:
    """Return an answer that repeats why a node could not list the members, so that it need not be asked again."""
    return NodeAnswer(listing.node, None, listing.failure, listing.reason, listing.local, listing.worker)


def _run_all[T](jobs: Sequence[Callable[[], NodeAnswer[T]]]) -> list[NodeAnswer[T]]:
    """Run the jobs at the same time, and return their answers in the order of the jobs."""
    if len(jobs) < 2:
        return [job() for job in jobs]
    with ThreadPoolExecutor(THREADS_MAX) as threads:
        return list(threads.map(lambda job: job(), jobs))


def _select_members(members: Sequence[pb.Node], names: Collection[str], *, with_stopped: bool = False) -> list[pb.Node]:
    """Return the members that `names` stands for, or without names all members that are expected to answer."""
    if names:
        return [member for member in members if _is_named(member, members, names)]
    also_asked = ("left",) if with_stopped else ()
    return [member for member in members if _is_expected(member) or member.state in also_asked]


def _refuse_unknown(members: Sequence[pb.Node], names: Collection[str]) -> list[NodeAnswer[Never]]:
    """Return a failure for each name that stands for no member."""
    known = ", ".join(member.name for member in members)
    return [
        NodeAnswer(name, failure=Failure.REFUSED, reason=f"no such node; there are: {known}")
        for name in names
        if not _select_members(members, [name])
    ]


def has_retired(member: pb.Node) -> bool:
    """Return True if a member was drained until it was empty and then stopped, as `smtpmesh node leave` does it."""
    return member.state == "left" and member.draining and not any(item.count for item in member.waiting)


def _is_expected(member: pb.Node) -> bool:
    """Return False for a node that has left, unless it has left mail behind that a command would silently miss."""
    return member.state not in ("left", "revoked") or bool(omit_events(member.waiting))


def _is_named(member: pb.Node, members: Sequence[pb.Node], names: Collection[str]) -> bool:
    """Return True if `names` has the member's name or id, or the name of the machine of which it is a worker."""
    if member.name in names or member.node_id in names:
        return True
    machine, _, number = member.name.rpartition("-")
    if machine not in names or not number.isdecimal():
        return False
    if any(other.name == machine for other in members):
        return False
    # Separate machines may be called relay-1 and relay-2, too. Workers have one host and consecutive ports.
    first = _find_gossip_endpoint(members, f"{machine}-1")
    second = _find_gossip_endpoint(members, f"{machine}-2")
    if first is None or second != first.with_port(first.port + 1):
        return False
    return Endpoint.find(member.gossip_address) == first.with_port(first.port + int(number) - 1)


def _find_gossip_endpoint(members: Sequence[pb.Node], name: str) -> Endpoint | None:
    return next((Endpoint.find(member.gossip_address) for member in members if member.name == name), None)
