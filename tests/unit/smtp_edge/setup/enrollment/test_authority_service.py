"""A node and the authority talk over loopback: who gets a certificate, and what the others are told."""

import asyncio
import base64
import contextlib
import json
import socket
import ssl
import threading
from dataclasses import replace
from datetime import datetime, timedelta
from pathlib import Path
from types import SimpleNamespace

import pytest
from msgspec import structs
from structlog.testing import capture_logs

from gossip.pki.expiry import is_due
from gossip.pki.identity import Authority, Identity, Member, TrustBundle, certificate_der, new_key, node_id_of
from gossip.pki.revocation_files import build_text
from smtp_edge.base.monitoring.problems import Problems
from smtp_edge.config.settings import ClusterSettings
from smtp_edge.config.values.endpoints import Endpoint
from smtp_edge.setup.enrollment import client, renewal_service
from smtp_edge.setup.enrollment.authority_service import (
    PortInUseError,
)
from smtp_edge.setup.enrollment.cluster_part import read_cluster_part
from smtp_edge.setup.enrollment.invitation import InvitationError, Token
from smtp_edge.setup.enrollment.names import NodeNames
from smtp_edge.setup.enrollment.renewal import CertificateRenewal, find_end
from smtp_edge.setup.enrollment.renewal_check import RenewalCheck
from tests.support.parts.served_authority import (
    AUTHORITY,
    NOW,
    PART,
    Serving,
    invitation,
    token,
)


async def join(token: Token, name: str = "", keys: list[tuple[bytes, bytes]] | None = None) -> client.Admission:
    made = keys if keys is not None else [new_key()]
    return await asyncio.to_thread(client.join, token, name, "mx4", lambda *_: [key for _, key in made], at=NOW)


def test_a_new_node_gets_a_certificate_for_its_own_key(tmp_path: Path) -> None:
    serving, keys = Serving(tmp_path, invitation()), [new_key(), new_key()]

    async def talk(address: str) -> None:
        found = await join(token(address), keys=keys)
        assert (found.name, TrustBundle(found.ca).cluster) == ("mx4", "east")
        assert (found.join, found.renew_at, found.inheritance) == (PART.join, PART.renew_at, PART.inheritance)
        own = [Identity(found.ca, pem, key) for pem, (key, _) in zip(found.certificates, keys, strict=True)]
        assert [identity.name for identity in own] == ["mx4-1", "mx4-2"]
        assert [signed.node_id for signed in serving.signed] == [identity.node_id for identity in own]

    serving.run(talk)


def test_a_second_node_is_not_let_in_by_the_same_token(tmp_path: Path) -> None:
    serving = Serving(tmp_path, invitation())

    async def talk(address: str) -> None:
        await join(token(address))
        with pytest.raises(InvitationError, match="used"):
            await join(token(address))

    serving.run(talk)
    assert len(serving.signed) == 1


def test_an_authority_that_closes_the_connection_has_ended() -> None:
    with socket.create_server(("127.0.0.1", 0)) as listening:
        address = f"127.0.0.1:{listening.getsockname()[1]}"
        closing = threading.Thread(target=lambda: listening.accept()[0].close())
        closing.start()
        with pytest.raises(InvitationError, match="the invitation was used, or its `smtpmesh invite` has ended"):
            client.join(token(address), "", "mx4", lambda *_: [], at=NOW)
        closing.join()


def test_two_nodes_at_once_and_one_place(tmp_path: Path) -> None:
    serving = Serving(tmp_path, invitation())

    async def talk(address: str) -> None:
        found = await asyncio.gather(*(join(token(address)) for _ in range(4)), return_exceptions=True)
        assert sorted(isinstance(one, InvitationError) for one in found) == [False, True, True, True]

    serving.run(talk)


def test_a_token_with_another_secret_is_refused(tmp_path: Path) -> None:
    serving = Serving(tmp_path, invitation())

    async def talk(address: str) -> None:
        with pytest.raises(InvitationError, match="the invitation is not known here"):
            await join(replace(token(address), secret=bytes(16)))

    serving.run(talk)
    assert serving.signed == []
    assert "not known here" in serving.refused[0]


def test_the_authority_decides_by_its_own_clock(tmp_path: Path) -> None:
    serving = Serving(tmp_path, invitation())

    async def talk(address: str) -> None:
        serving.now = NOW + timedelta(minutes=16)
        with pytest.raises(InvitationError, match=r"ended at .* make a new one with `smtpmesh invite`"):
            await join(token(address))

    serving.run(talk)


def test_nothing_is_sent_to_another_cluster(tmp_path: Path) -> None:
    serving = Serving(tmp_path, invitation(), Authority.create("west", at=NOW))

    async def talk(address: str) -> None:
        keys: list[tuple[bytes, bytes]] = []
        with pytest.raises(InvitationError, match=r"belongs to the cluster 'west'.* nothing was sent"):
            await join(token(address), keys=keys)

    serving.run(talk)
    assert serving.signed == []


@pytest.mark.parametrize("name", ["", "a b", "mx4\nroot", "x" * 64, "../mx"])
def test_a_node_needs_a_name_that_commands_can_take(tmp_path: Path, name: str) -> None:
    serving = Serving(tmp_path, invitation())

    async def talk(address: str) -> None:
        with pytest.raises(InvitationError, match="is no name for a node"):
            await asyncio.to_thread(client.join, token(address), name, name, lambda *_: [new_key()[1]], at=NOW)

    serving.run(talk)


def try_names(serving: Serving, *names: str, workers: int = 1) -> list[str]:
    """Try to join under each name, and return the names that were given out."""
    given = []

    async def talk(address: str) -> None:
        for name in names:
            with contextlib.suppress(InvitationError):
                given.append((await join(token(address), name, [new_key() for _ in range(workers)])).name)

    serving.run(talk)
    return given


@pytest.mark.slow
def test_names_in_use_are_not_given_out(tmp_path: Path) -> None:
    names = ("mx1", "MX1", "mx2", "desk", "ab" * 16, "mx3", "mx3")
    assert try_names(Serving(tmp_path, invitation(nodes_max=9)), *names) == ["mx3"]
    assert try_names(Serving(tmp_path, invitation()), "mx3", "big", "mx4", workers=2) == ["mx4"]


def test_an_operators_name_is_given_out_once_and_only_by_name(tmp_path: Path) -> None:
    assert try_names(Serving(tmp_path, invitation(names="desk")), "desk") == ["desk"]
    assert try_names(Serving(tmp_path, invitation(names="desk")), "desk") == []


def test_a_reinstalled_machine_may_replace_a_member(tmp_path: Path) -> None:
    serving = Serving(tmp_path, invitation(nodes_max=9), replaces=True)
    assert try_names(serving, "mx1", "desk", "mx2", "mx2") == ["mx2"]


# -- renewal -----------------------------------------------------------------------------------------------------------


def member(folder: Path, authority: Authority, days: int) -> tuple[Identity, ClusterSettings]:
    certificate, key = authority.issue("mx1", at=NOW, days=days)
    (folder / "node.crt").write_bytes(certificate)
    return Identity(authority.trust.pem, certificate, key), ClusterSettings(certificate=folder / "node.crt")


def renew(folder: Path, serving: Serving, days_left: int, identity: Identity, settings: ClusterSettings) -> bool:
    done = []

    async def talk(address: str) -> None:
        told = structs.replace(settings, authority=address)
        at = find_end(identity.certificate_pem) - timedelta(days=days_left)
        renewal = CertificateRenewal(identity, lambda: told, lambda: None, clock=lambda: at)
        done.append(await renewal.renew_if_due())

    serving.run(talk)
    return done[0]


def test_a_certificate_is_due_when_a_third_of_its_life_is_left() -> None:
    certificate, _ = AUTHORITY.issue("mx1", at=NOW, days=90)
    ends_at = find_end(certificate)
    assert not is_due(certificate, ends_at - timedelta(days=31))
    assert is_due(certificate, ends_at - timedelta(days=29))


def test_a_member_renews_its_certificate_ahead_of_time(tmp_path: Path) -> None:
    identity, settings = member(tmp_path, AUTHORITY, days=30)
    node_id, before = identity.node_id, identity.certificate_pem
    assert not renew(tmp_path, Serving(tmp_path, None), 20, identity, settings)
    assert identity.certificate_pem == before
    assert renew(tmp_path, Serving(tmp_path, None), 5, identity, settings)
    written = (tmp_path / "node.crt").read_bytes()
    assert (written, identity.node_id) == (identity.certificate_pem, node_id)
    assert find_end(written) - NOW == timedelta(days=90)


def test_a_revoked_member_and_a_stranger_get_no_certificate(tmp_path: Path) -> None:
    identity, settings = member(tmp_path, AUTHORITY, days=30)
    revocation = AUTHORITY.revoke(node_id_of(identity.certificate_der), at=NOW)
    (tmp_path / "revocations").mkdir()
    text = build_text(revocation.encode(), AUTHORITY.sign_revocation(revocation))
    (tmp_path / "revocations" / "mx1.revoked").write_text(text)
    serving = Serving(tmp_path, None)
    assert not renew(tmp_path, serving, 5, identity, settings)
    assert len(serving.refused) == 1
    assert "revoked" in serving.refused[0]
    stranger, settings = member(tmp_path, Authority.create("west", at=NOW), days=30)
    assert not renew(tmp_path, serving := Serving(tmp_path, None), 5, stranger, settings)
    assert serving.signed == []


def test_a_revocation_that_only_the_local_node_has_heard_of_counts(tmp_path: Path) -> None:
    identity, settings = member(tmp_path, AUTHORITY, days=30)
    items = []
    for authority in (Authority.create("east", at=NOW), AUTHORITY):  # the first one was replaced long ago
        revocation = authority.revoke(identity.node_id, at=NOW)
        items.append(
            [base64.b64encode(it).decode() for it in (revocation.encode(), authority.sign_revocation(revocation))]
        )
    (tmp_path / "gossip.state").write_text(json.dumps({"epoch": 1, "records": [], "revocations": items}))
    assert not renew(tmp_path, serving := Serving(tmp_path, None), 5, identity, settings)
    assert serving.refused == [f"the node {identity.node_id} was revoked"]


def test_a_replaced_node_and_its_workers_are_distinguished_from_successors_and_neighbours(tmp_path: Path) -> None:
    def issue(name: str, at: datetime = NOW) -> Member:
        return AUTHORITY.trust.member(certificate_der(AUTHORITY.issue(name, at=at)[0]), at=at)

    names, new = NodeNames(tmp_path), issue("Relay")
    names.record(["relay", "relay-1", "relay-2", "relay-7", "relays"])
    replaced = names.find_replaced("Relay", [new], {"relay-3": "relay", "relay-7": "relay-7"})
    assert replaced == {"relay", "relay-1", "relay-2", "relay-3"}
    names.record_replacement(replaced, [new], NOW)
    assert [names.is_replaced(issue(name)) for name in ("RELAY", "relay-2", "relay-7")] == [True, True, False]
    assert not names.is_replaced(new)
    assert not names.is_replaced(issue("relay-2", NOW + timedelta(seconds=1))), "a worker that was added later"
    names.record_replacement(["relay"], [issue("relay")], NOW)
    assert names.is_replaced(new)


@pytest.mark.parametrize("named", ["", "127.0.0.1:1"])
def test_a_member_finds_the_authority_on_another_members_machine(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, named: str
) -> None:
    identity, settings = member(tmp_path, AUTHORITY, days=30)

    async def talk(address: str) -> None:
        monkeypatch.setattr("smtp_edge.setup.enrollment.renewal.AUTHORITY_PORT", Endpoint.parse(address).port)
        told, at = structs.replace(settings, authority=named), NOW + timedelta(days=25)
        renewal = CertificateRenewal(identity, lambda: told, lambda: None, lambda: at, lambda: ["127.0.0.1:7946"])
        assert await renewal.renew_if_due()

    Serving(tmp_path, None).run(talk)


async def test_the_lasting_service_lends_its_port_follows_its_files_and_ends_without_its_key(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(renewal_service, "POLL_S", 0.01)
    AUTHORITY.save(tmp_path / "ca.crt", tmp_path / "ca.key")
    starts = asyncio.Queue[Endpoint]()
    anywhere = Endpoint("127.0.0.1", 0)
    lasting = asyncio.create_task(
        renewal_service.serve_renewals(tmp_path, anywhere, lambda: Serving(tmp_path, None).service, starts.put_nowait)
    )
    async with asyncio.timeout(30):
        address, inviting = await starts.get(), Serving(tmp_path, invitation()).service
        async with renewal_service.borrow_port(inviting, tmp_path, address):
            assert (await join(token(str(address)))).name == "mx4"
            with pytest.raises(PortInUseError):
                async with renewal_service.borrow_port(Serving(tmp_path, invitation()).service, tmp_path, address):
                    pass
            await inviting.run()
        assert await starts.get() == address
        (tmp_path / "ca.crt").write_bytes(AUTHORITY.trust.pem)
        assert await starts.get() == address
        monkeypatch.setattr(renewal_service, "datetime", SimpleNamespace(now=lambda _: NOW + timedelta(days=2)))
        assert await starts.get() == address
        (tmp_path / "ca.key").unlink()
        await lasting


def test_without_a_certificate_nothing_is_renewed(tmp_path: Path) -> None:
    serving = Serving(tmp_path, None)

    async def talk(address: str) -> None:
        host, _, port = address.rpartition(":")
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        reader, writer = await asyncio.open_connection(host, int(port), ssl=context)
        writer.write(b'{"request": "renew"}\n')
        await reader.readline()
        assert b'"refused"' in await reader.readline()
        writer.close()

    serving.run(talk)
    assert serving.signed == []


async def test_an_operator_who_has_to_renew_is_reminded_once_a_day(tmp_path: Path) -> None:
    identity, settings = member(tmp_path, AUTHORITY, days=30)
    hours = iter(range(49))
    first = find_end(identity.certificate_pem) - timedelta(days=5)
    renewal = CertificateRenewal(
        identity, lambda: settings, lambda: None, clock=lambda: first + timedelta(hours=next(hours))
    )
    with capture_logs() as entries:
        for _ in range(49):
            await renewal.renew_if_due()
    assert [(entry["event"], entry["days_left"]) for entry in entries] == [
        ("certificate.renewal_due", days) for days in (5, 4, 3)
    ]


@pytest.mark.parametrize(
    ("is_service", "answers", "is_writable", "is_manual", "shown"),
    [
        (True, True, True, False, ""),
        (True, False, True, False, "no authority answers"),
        (True, False, True, True, ""),
        (True, True, False, False, "cannot write"),
        (False, True, False, False, "cannot write"),
        (False, False, False, False, ""),
        (False, False, True, False, ""),
    ],
)
def test_a_renewal_that_would_fail_is_shown_long_before_it_is_due(
    tmp_path: Path, is_service: bool, answers: bool, is_writable: bool, is_manual: bool, shown: str
) -> None:
    identity, settings = member(tmp_path, AUTHORITY if answers else Authority.create("west", at=NOW), days=90)
    certificate = settings.certificate if is_writable else tmp_path / "missing" / "node.crt"
    problems = Problems()

    async def talk(address: str) -> None:
        told = structs.replace(settings, authority=address, certificate=certificate, manual_renewal=is_manual)
        check = RenewalCheck(identity, lambda: told, tuple, problems, is_service=is_service)
        assert await check.check() == (not shown)
        assert bool(problems.current()) == (shown == "cannot write"), "the authority may be starting"
        await check.check()
        await check.check()

    Serving(tmp_path, None).run(talk)
    assert [shown in finding.text for finding in problems.current()] == ([True] if shown else [])


@pytest.mark.parametrize(
    ("gossip", "option", "listens", "dialled"),
    [
        ('listen = "192.0.2.1:7946"', None, "192.0.2.1:7900", "192.0.2.1:7900"),
        ('listen = "0.0.0.0:7946", advertise = "203.0.113.7:7946"', None, "0.0.0.0:7900", "203.0.113.7:7900"),
        ('listen = "10.0.0.1:7946", advertise = "mx1.test:7946"', None, "10.0.0.1:7900", "mx1.test:7900"),
        ('listen = "192.0.2.1:7946"', "0.0.0.0:7901", "0.0.0.0:7901", "192.0.2.1:7901"),
        ('listen = "192.0.2.1:7946"', "mx1.test", "0.0.0.0:7900", "mx1.test:7900"),
    ],
)
def test_the_authority_listens_and_is_dialled_as_gossip_is(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, gossip: str, option: str | None, listens: str, dialled: str
) -> None:
    monkeypatch.setattr(socket, "gethostbyname", {"mx1.test": "127.0.1.1"}.get)
    (tmp_path / "node.toml").write_text(f'node = {{ name = "mx1" }}\ngossip = {{ {gossip} }}\n')
    part, address = read_cluster_part(tmp_path / "node.toml", option, port=7900)
    assert (str(address), part.renew_at) == (listens, dialled)


def test_idle_strangers_are_few_and_make_room_for_a_new_client(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("smtp_edge.setup.enrollment.bounded_server.CONNECTIONS_MAX", 3)
    monkeypatch.setattr("smtp_edge.setup.enrollment.bounded_server.YOUNG_S", 0.1)
    monkeypatch.setattr("smtp_edge.setup.enrollment.authority_service.EXCHANGE_MAX_S", 3600)

    async def talk(address: str) -> None:
        host, _, port = address.rpartition(":")
        idle = [await asyncio.open_connection(host, int(port)) for _ in range(4)]
        async with asyncio.timeout(60):
            assert await idle[0][0].read() == b""
        for _, writer in idle:
            writer.close()
            await writer.wait_closed()

    Serving(tmp_path, None).run(talk)
