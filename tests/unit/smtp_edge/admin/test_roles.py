"""Who may read and who may make changes at each address of the admin service, without a network."""

from collections.abc import Sequence
from datetime import UTC, datetime
from types import SimpleNamespace
from typing import Any

import pytest

from gossip.pki.identity import Authority, Identity
from smtp_edge.admin.client.answers import CallError
from smtp_edge.admin.client.connection import MAIL_READER_HEADER, READER_HEADER, USER_HEADER
from smtp_edge.admin.server.forwarding import ForwardingService
from smtp_edge.admin.server.roles import USER_MAX, ListenerRoles, NotAllowedError, PeerRoles
from smtp_edge.config.settings import AdminSettings
from smtp_edge.control.orders.rights import refuse_mail
from smtpmesh.admin.v1 import admin_pb2 as pb

AT = datetime(2026, 3, 1, tzinfo=UTC)
AUTHORITY = Authority.create("test", at=AT)
NETWORK = "192.0.2.1:7950"


def issue(name: str, authority: Authority = AUTHORITY) -> Identity:
    return Identity(authority.certificate_pem, *authority.issue(name, at=AT))


OWN = issue("own")
CALLER = issue("caller")
FOREIGN = issue("caller", Authority.create("test", at=AT))


def build_node(*, operators: Sequence[str] = (), peers: str = "change", known: Sequence[str] = ()) -> Any:
    return SimpleNamespace(
        identity=OWN,
        context=SimpleNamespace(clock=lambda: AT),
        settings=SimpleNamespace(admin=SimpleNamespace(operators=operators, peers=peers)),
        gossip=SimpleNamespace(is_member=lambda node_id: node_id in known),
    )


def build_call(caller: Identity | None = CALLER, *metadata: tuple[str, Any]) -> Any:
    shown = {"x509_pem_cert": [caller.certificate_pem]} if caller else {}
    return SimpleNamespace(auth_context=lambda: shown, invocation_metadata=lambda: metadata or None)


@pytest.mark.parametrize(
    ("user", "logged"),
    [
        ("sue", "sue"),
        ("s" * 100, "s" * USER_MAX),
        ("sue\nroot", "someone at the socket"),
        (b"sue", "someone at the socket"),
    ],
)
def test_everybody_at_the_socket_may_make_changes_under_a_harmless_name(user: str | bytes, logged: str) -> None:
    roles = ListenerRoles(build_node(), "unix:admin.sock")
    assert roles.demand_operator(build_call(None, (USER_HEADER, user))) == logged


def test_nobody_may_make_changes_over_loopback() -> None:
    with pytest.raises(NotAllowedError, match="loopback"):
        ListenerRoles(build_node(operators=["caller"]), "127.0.0.1:7950").demand_operator(build_call())


@pytest.mark.parametrize("listed", ["caller", CALLER.node_id], ids=["name", "id"])
def test_an_operator_is_listed_by_name_or_by_id(listed: str) -> None:
    roles = ListenerRoles(build_node(operators=["other", listed]), NETWORK)
    assert roles.demand_operator(build_call()) == "caller"
    assert roles.demand_operator(build_call(CALLER, (USER_HEADER, "sue"))) == "sue at caller"


@pytest.mark.parametrize(("operators", "named"), [([], "nobody"), (["sue", "own"], "own, sue")])
def test_a_member_that_is_not_listed_may_only_read_whatever_user_it_names(operators: list[str], named: str) -> None:
    with pytest.raises(NotAllowedError, match=f"lists {named}$"):
        ListenerRoles(build_node(operators=operators), NETWORK).demand_operator(
            build_call(CALLER, (USER_HEADER, "sue"))
        )


@pytest.mark.parametrize("caller", [FOREIGN, None], ids=["foreign", "none"])
def test_a_listed_name_does_not_help_without_a_certificate_of_the_cluster(caller: Identity | None) -> None:
    node = build_node(operators=["caller"], known=[FOREIGN.node_id])
    for demand in (
        ListenerRoles(node, NETWORK).demand_operator,
        PeerRoles(node).demand_operator,
        PeerRoles(node).admit,
    ):
        with pytest.raises(NotAllowedError, match="not a member"):
            demand(build_call(caller))


@pytest.mark.parametrize("peers", ["read", "change"])
def test_a_peer_may_read_once_the_node_is_ready(peers: str) -> None:
    roles = PeerRoles(build_node(peers=peers))
    with pytest.raises(CallError, match="still starting"):
        roles.admit(build_call())
    roles.ready = True
    roles.admit(build_call())


def test_a_node_that_answers_no_peer_says_so_before_it_is_ready() -> None:
    with pytest.raises(NotAllowedError, match="does not answer"):
        PeerRoles(build_node(peers="none")).admit(build_call())


def test_a_running_peer_may_make_changes_where_that_is_allowed() -> None:
    assert PeerRoles(build_node(known=[OWN.node_id, CALLER.node_id])).demand_operator(build_call()) == "caller"


@pytest.mark.parametrize(
    ("peers", "known", "metadata", "words"),
    [
        ("none", [CALLER.node_id], [], "does not answer"),
        ("read", [CALLER.node_id], [], "no changes from other nodes"),
        ("change", [CALLER.node_id], [(READER_HEADER, "1")], "may only read at caller"),
        ("change", ["0" * 32, "f" * 32], [], "does not run a node"),
    ],
    ids=["none", "read", "forwarded for a reader", "no node"],
)
def test_each_condition_alone_keeps_a_peer_from_making_changes(
    peers: str, known: list[str], metadata: list[tuple[str, str]], words: str
) -> None:
    roles = PeerRoles(build_node(operators=["caller"], peers=peers, known=known))
    with pytest.raises(NotAllowedError, match=words):
        roles.demand_operator(build_call(CALLER, *metadata))


SHOWS_MAIL = AdminSettings(operators=("caller",), mail_readers=("caller",), peers="change", peers_read_mail=True)


@pytest.mark.parametrize(
    ("listen", "entry", "holder", "refusal"),
    [
        ("unix:admin.sock", AdminSettings(), SHOWS_MAIL, ""),
        ("unix:admin.sock", SHOWS_MAIL, AdminSettings(peers="change"), "admin.peers_read_mail"),
        ("unix:admin.sock", SHOWS_MAIL, AdminSettings(peers="read", peers_read_mail=True), 'admin.peers = "change"'),
        ("127.0.0.1:7950", SHOWS_MAIL, SHOWS_MAIL, "at the socket"),
        (NETWORK, SHOWS_MAIL, SHOWS_MAIL, ""),
        (NETWORK, AdminSettings(operators=("caller",)), SHOWS_MAIL, "admin.mail_readers"),
        (NETWORK, AdminSettings(mail_readers=("caller",)), SHOWS_MAIL, "admin.mail_readers"),
    ],
)
async def test_reading_mail_through_another_node_needs_the_right_at_both(listen, entry, holder, refusal):
    first = build_node()
    first.settings.admin = entry
    second = build_node(known=[OWN.node_id])
    second.settings.admin = holder

    async def forward(_request, metadata):
        return PeerRoles(second).demand_operator(build_call(OWN, *metadata), refuse_mail)

    service = ForwardingService(SimpleNamespace(forward=forward), ListenerRoles(first, listen))
    call = service.Forward(pb.ForwardRequest(method="ReadMessage"), build_call(CALLER, (MAIL_READER_HEADER, "1")))
    if refusal:
        with pytest.raises(NotAllowedError, match=refusal):
            await call
    else:
        assert (await call).endswith(" at own")


@pytest.mark.parametrize(("known", "header"), [([CALLER.node_id], USER_HEADER), ([], MAIL_READER_HEADER)])
def test_neither_an_earlier_release_nor_a_program_reads_mail_at_the_gossip_port(known, header):
    node = build_node(known=known)
    node.settings.admin = SHOWS_MAIL
    with pytest.raises(NotAllowedError, match="shows mail only"):
        PeerRoles(node).demand_operator(build_call(CALLER, (header, "1")), refuse_mail)
