"""The grpc.aio shell on real sockets: convergence, lost sessions, strangers, the state file."""

import asyncio
import itertools
import ssl
import threading
from contextlib import asynccontextmanager, closing, suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from structlog.testing import capture_logs

from gossip.linkstate import Key, Kind, LinkState, LinkStatus
from gossip.pki.identity import Authority, Identity
from gossip.settings import GossipSettings
from gossip.transport import peer_streams, seeds
from gossip.transport.client import open_stream
from gossip.transport.listener import GossipError
from gossip.transport.server_certificates import ServerCertificates
from smtp_edge.testing.ports import find_port
from tests.unit.gossip.loopback_nodes import Node, running, three
from tests.waiting import LIMIT_S, until


@pytest.fixture
def authority() -> Authority:
    return Authority.create("test", at=datetime.now(UTC))


@pytest.mark.slow
async def test_three_services_converge_to_equal_databases_over_a_full_mesh(
    tmp_path: Path, authority: Authority
) -> None:
    nodes = await three(tmp_path, authority)
    async with running(*nodes):
        await until(lambda: all(node.members_up() == 2 for node in nodes))
        nodes[0].service.publish_links([LinkState("host:a", LinkStatus.UP, 1000, 900, 5000, 60)])
        await until(lambda: len({node.service.snapshot().root for node in nodes}) == 1)
        await until(lambda: all(_link_of(node, "n1") for node in nodes))
        assert all(node.names() == {"n1", "n2", "n3"} for node in nodes)


def _link_of(node: Node, origin: str) -> tuple[LinkState, ...]:
    return next((found.links for found in node.service.snapshot().nodes if found.info.name == origin), ())


@pytest.mark.slow
async def test_a_node_that_goes_is_lost_to_all_and_its_records_stay(tmp_path: Path, authority: Authority) -> None:
    nodes = await three(tmp_path, authority)
    async with running(*nodes[:2]):
        gone = nodes[2]
        await until(lambda: all((gone.identity.node_id, True) in node.sessions for node in nodes[:2]))
        await gone.service.stop()
        await until(lambda: all((gone.identity.node_id, False) in node.sessions for node in nodes[:2]))
        assert all("n3" in node.names() for node in nodes[:2])


async def test_a_node_that_comes_back_is_found_again(tmp_path: Path, authority: Authority) -> None:
    first = Node(tmp_path, authority, "n1")
    seed = await first.start()
    second = Node(tmp_path, authority, "n2", join=(seed,))
    await second.start()
    async with running(first, second):
        await until(lambda: first.members_up() == 1)
        await second.service.stop()
        await until(lambda: first.members_up() == 0)
        second.service = second.build()
        await second.start()
        await until(lambda: first.members_up() == 1)


@pytest.mark.slow
async def test_two_nodes_that_dial_each_other_at_once_lose_no_session(
    tmp_path: Path, authority: Authority, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The stream of the larger id arrives first, and has ended before the smaller id learns that its own is open."""
    small, large = sorted((Node(tmp_path, authority, name) for name in "ab"), key=lambda node: node.identity.node_id)
    small_dials, large_dials, large_tried, large_ended, small_opened = (asyncio.Event() for _ in range(5))

    @asynccontextmanager
    async def open_in_worst_order(identity, *arguments, **options):
        if identity is small.identity:
            small_dials.set()
            await large_tried.wait()
            async with open_stream(identity, *arguments, **options) as opened:
                await large_ended.wait()
                await asyncio.sleep(0.05)
                small_opened.set()
                yield opened
            return
        large_dials.set()
        await small_dials.wait()
        try:
            async with open_stream(identity, *arguments, **options) as opened:
                large_tried.set()
                yield opened
        finally:
            large_tried.set()
            large_ended.set()

    monkeypatch.setattr(peer_streams, "open_stream", open_in_worst_order)
    async with running(small, large):
        await small.start()
        await large.start()
        large.service._streams.dial(small.identity.node_id, small.address)
        await until(large_dials.is_set)
        small.service._streams.dial(large.identity.node_id, large.address)
        await until(lambda: small_opened.is_set() and small.names() == large.names() == {"a", "b"})
        assert small.sessions == [(large.identity.node_id, True)]
        assert large.sessions == [(small.identity.node_id, True)]


async def test_two_dials_of_one_member_open_one_stream(
    tmp_path: Path, authority: Authority, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A second stream would replace the first, whose end could be noticed before the second is in use."""
    first, second = Node(tmp_path, authority, "n1"), Node(tmp_path, authority, "n2")
    opened_by = []

    def open_and_count(identity, *arguments, **options):
        opened_by.append(identity)
        return open_stream(identity, *arguments, **options)

    monkeypatch.setattr(peer_streams, "open_stream", open_and_count)
    async with running(first, second):
        await first.start()
        await second.start()
        for _ in range(2):
            second.service._streams.dial(first.identity.node_id, first.address)
        await until(lambda: first.names() == second.names() == {"n1", "n2"})
        assert opened_by == [second.identity]


@pytest.mark.slow
async def test_a_restarted_node_remembers_whom_to_dial_without_a_seed(tmp_path: Path, authority: Authority) -> None:
    first = Node(tmp_path, authority, "n1")
    seed = await first.start()
    second = Node(tmp_path, authority, "n2", join=(seed,))
    await second.start()
    async with running(first, second):
        await until(lambda: second.names() == {"n1", "n2"})
        await second.service.stop()
        second.settings = GossipSettings(listen="127.0.0.1:0")
        second.service = second.build()
        await second.start()
        await until(lambda: second.members_up() == 1)


@pytest.mark.slow
async def test_a_seed_is_unmet_until_it_has_answered_once(tmp_path: Path, authority: Authority) -> None:
    first = Node(tmp_path, authority, "n1")
    by_name = (await first.start()).replace("127.0.0.1", "localhost")
    silent = f"127.0.0.1:{find_port(set())}"
    second = Node(tmp_path, authority, "n2", join=(by_name, silent))
    await second.start()
    async with running(first, second):
        await until(lambda: second.service.list_unmet_seeds() == [silent])
    assert second.build().list_unmet_seeds() == [silent]
    second.settings = GossipSettings(listen="127.0.0.1:0", join=(by_name,))
    assert second.build().list_unmet_seeds() == []


async def test_a_state_file_of_an_earlier_release_has_no_unmet_seeds(tmp_path: Path, authority: Authority) -> None:
    (tmp_path / "n1.state").write_text('{"epoch": 1, "records": []}')
    assert Node(tmp_path, authority, "n1", join=(f"127.0.0.1:{find_port(set())}",)).service.list_unmet_seeds() == []


async def test_a_state_file_that_cannot_be_read_is_a_warning(tmp_path: Path, authority: Authority) -> None:
    (tmp_path / "n1.state").write_text("{ this is no state")
    with capture_logs() as lines:
        node = Node(tmp_path, authority, "n1")
        async with running(node):
            await node.start()
    assert "gossip.state_unreadable" in [line["event"] for line in lines]
    assert node.service.state_fault == f"{tmp_path}/n1.state could not be read at the start: it is damaged"


async def test_a_state_file_that_cannot_be_written_is_reported(tmp_path: Path, authority: Authority) -> None:
    node = Node(tmp_path, authority, "n1")
    assert not node.service.state_fault
    (tmp_path / "n1.state").mkdir()
    async with running(node):
        await node.start()
        assert node.service.state_fault == f"{tmp_path}/n1.state cannot be written: Is a directory"


@pytest.mark.slow
async def test_a_node_of_another_authority_is_refused_and_logs_it_once(tmp_path: Path, authority: Authority) -> None:
    first = Node(tmp_path, authority, "n1")
    seed = await first.start()
    stranger = Node(tmp_path, Authority.create("test", at=datetime.now(UTC)), "stranger", join=(seed,))
    with capture_logs() as lines:
        async with running(first, stranger):
            await stranger.start()
            await until(lambda: [line for line in lines if line["event"] == "gossip.peer_refused"])
            await asyncio.sleep(1)  # further dials, which say nothing new
            assert first.names() == {"n1"}
    refusals = [line for line in lines if line["event"] == "gossip.peer_refused"]
    assert len(refusals) == 1
    assert "authority" in refusals[0]["reason"]


async def test_a_caller_without_a_certificate_gets_no_session(tmp_path: Path, authority: Authority) -> None:
    node = Node(tmp_path, authority, "n1")
    host, _, port = (await node.start()).rpartition(":")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    context.set_alpn_protocols(["h2"])
    async with running(node):
        try:
            reader, writer = await asyncio.open_connection(host, int(port), ssl=context)
            async with asyncio.timeout(LIMIT_S):
                while await reader.read(4096):  # until the server hangs up
                    pass
            writer.close()
        except OSError, ssl.SSLError:
            pass
        assert node.sessions == []


async def test_a_port_in_use_is_a_sentence(tmp_path: Path, authority: Authority) -> None:
    first = Node(tmp_path, authority, "n1")
    address = await first.start()
    second = Node(tmp_path, authority, "n2")
    second.settings = GossipSettings(listen=address)
    second.service = second.build()
    async with running(first):
        with pytest.raises(GossipError, match="in use"):
            await second.service.start()


@pytest.mark.slow
async def test_a_revoked_node_is_also_shut_out_by_nodes_that_learn_of_it_by_gossip(
    tmp_path: Path, authority: Authority
) -> None:
    nodes = await three(tmp_path, authority)
    async with running(*nodes):
        await until(lambda: all(node.members_up() == 2 for node in nodes))
        gone = nodes[2].identity.node_id
        revocation = authority.revoke(gone, at=datetime.now(UTC), reason="stolen")
        nodes[0].service.revoke([(revocation.encode(), authority.sign_revocation(revocation))])
        await until(lambda: all(node.names() == {"n1", "n2"} for node in nodes[:2]))
        await until(lambda: all(node.members_up() == 1 for node in nodes[:2]))
        await asyncio.sleep(1.0)  # it dials again and again
        assert [node.names() for node in nodes[:2]] == [{"n1", "n2"}] * 2


@pytest.mark.slow
async def test_a_revocation_survives_a_restart(tmp_path: Path, authority: Authority) -> None:
    first = Node(tmp_path, authority, "n1")
    seed = await first.start()
    second = Node(tmp_path, authority, "n2", join=(seed,))
    revocation = authority.revoke(second.identity.node_id, at=datetime.now(UTC), reason="")
    first.service.revoke([(revocation.encode(), authority.sign_revocation(revocation))])
    await first.service.stop()
    fresh = Identity(first.identity.ca_pem, first.identity.certificate_pem, first.identity.key_pem)
    first.identity, first.settings = fresh, GossipSettings(listen=first.address)
    first.service = first.build()
    await first.start()
    await second.start()
    async with running(first, second):
        await asyncio.sleep(1.0)
        assert first.names() == {"n1"}


@pytest.mark.slow
async def test_a_renewed_certificate_is_shown_and_advertised_and_no_session_ends(
    tmp_path: Path, authority: Authority
) -> None:
    nodes = await three(tmp_path, authority)
    async with running(*nodes):
        await until(lambda: all(node.members_up() == 2 for node in nodes))
        renewing, before = nodes[0], [list(node.sessions) for node in nodes]
        renewed = authority.renew(renewing.identity.certificate_der, at=datetime.now(UTC), days=9)
        fresh = Identity(authority.certificate_pem, renewed, renewing.identity.key_pem)
        assert renewing.identity.renew(fresh)
        renewing.service.renewed()
        await until(lambda: all(_certificate_at(node, renewing) == fresh.certificate_der for node in nodes))
        assert [node.sessions for node in nodes] == before
        context = nodes[1].identity.client_context()
        context.set_alpn_protocols(["h2"])
        host, port = renewing.address.rsplit(":", 1)
        _, writer = await asyncio.open_connection(host, int(port), ssl=context)
        assert writer.get_extra_info("ssl_object").getpeercert(binary_form=True) == fresh.certificate_der
        writer.close()


def _certificate_at(node: Node, of: Node) -> bytes:
    record = node.service._machine.database.get(Key(of.identity.node_id, Kind.NODE))
    return record.certificate if record is not None else b""


@pytest.mark.slow
async def test_a_session_ends_with_the_peers_certificate(tmp_path: Path, authority: Authority) -> None:
    first = Node(tmp_path, authority, "n1")
    seed = await first.start()
    second = Node(tmp_path, authority, "n2", join=(seed,))
    short = authority.renew(second.identity.certificate_der, at=datetime.now(UTC) - timedelta(seconds=86_397), days=1)
    second.identity = Identity(authority.certificate_pem, short, second.identity.key_pem)
    second.service = second.build()
    await second.start()
    async with running(first, second):
        await until(lambda: first.members_up() == 1, limit_s=2.9)
        await until(lambda: first.members_up() == 0)
        assert "expired" in first.service.members()[-1].reason + first.service.members()[0].reason


@pytest.mark.slow
async def test_a_node_is_joining_until_its_database_equals_a_peers(tmp_path: Path, authority: Authority) -> None:
    first = Node(tmp_path, authority, "n1")
    assert not first.service.joining, "the first of its cluster waits for nobody"
    second = Node(tmp_path, authority, "n2", join=(await first.start(),))
    assert second.service.joining
    await second.start()
    async with running(first, second):
        await until(lambda: not second.service.joining)
        assert second.names() == {"n1", "n2"}


def test_certificates_that_did_not_change_are_not_given_to_grpc_again(authority: Authority) -> None:
    certificate, key = authority.issue("n1", at=datetime.now(UTC))
    identity = Identity(authority.certificate_pem, certificate, key)
    shown = ServerCertificates(identity)
    assert shown.renewed() is None
    renewed = authority.renew(identity.certificate_der, at=datetime.now(UTC))
    assert identity.renew(Identity(authority.certificate_pem, renewed, key))
    assert shown.renewed() is not None
    assert shown.renewed() is None


async def test_the_timer_goes_on_while_the_state_cannot_be_saved(
    tmp_path: Path, authority: Authority, monkeypatch: pytest.MonkeyPatch
) -> None:
    node = Node(tmp_path, authority, "n1")
    await node.start()
    answers = threading.Event()
    saves: list[bytes] = []

    def hang(_path: Path, content: bytes) -> None:
        saves.append(content)
        answers.wait()

    monkeypatch.setattr("gossip.transport.service.save_state", hang)
    async with running(node):
        try:
            for _ in range(3):
                node.service._save_at = 0.0
                node.service._streams.changed.set()
                await until(lambda: saves and node.service._save_at)
            assert len(saves) == 1
        finally:
            answers.set()


@pytest.mark.slow
async def test_nodes_with_one_name_for_all_meet_once_it_has_their_addresses(
    tmp_path: Path, authority: Authority, monkeypatch: pytest.MonkeyPatch
) -> None:
    published = [f"127.0.0.1:{find_port(set())}"]  # a stale record

    async def look_up(_seed: str) -> list[str]:
        return published

    monkeypatch.setattr(peer_streams, "look_up", look_up)
    nodes = [Node(tmp_path, authority, name, join=("relay.test:7946",)) for name in "abc"]
    async with running(*nodes):
        published += [await node.start() for node in nodes]
        await until(lambda: all(node.names() == {"a", "b", "c"} for node in nodes))
        await until(lambda: not any(node.service.list_unmet_seeds() for node in nodes))


@pytest.mark.slow
async def test_a_node_joins_through_a_balancer_that_first_leads_it_to_itself(
    tmp_path: Path, authority: Authority, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Only every eighth connection reaches the other node, so the session needs several after the certificate."""

    async def copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer), suppress(OSError):
            while chunk := await reader.read(65536):
                writer.write(chunk)

    async def forward(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer), suppress(OSError):
            back_reader, back_writer = await asyncio.open_connection(*next(turns).address.split(":"))
            await asyncio.gather(copy(reader, back_writer), copy(back_reader, writer))

    def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        connections.create_task(forward(reader, writer))

    monkeypatch.setattr(seeds, "TURN_S", 0.5)
    async with asyncio.TaskGroup() as connections, await asyncio.start_server(accept, "127.0.0.1", 0) as balancer:
        old = Node(tmp_path, authority, "old")
        new = Node(tmp_path, authority, "new", join=(f"localhost:{balancer.sockets[0].getsockname()[1]}",))
        turns = itertools.cycle([new, old, *[new] * 6])
        async with running(new, old):
            await old.start()
            await new.start()
            await until(lambda: new.names() == {"old", "new"})


@pytest.mark.slow
async def test_a_group_finds_a_lost_member_at_a_new_address_of_the_name(
    tmp_path: Path, authority: Authority, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def look_up(_seed: str) -> list[str]:
        return [staying.address, moving.address]

    monkeypatch.setattr(peer_streams, "look_up", look_up)
    monkeypatch.setattr(seeds, "LOOKUP_S", 0.1)
    staying, moving = (Node(tmp_path, authority, name) for name in "ab")
    seeking = Node(tmp_path, authority, "c", join=("relay.test:7946",))
    async with running(staying, moving, seeking):
        for node in (staying, moving, seeking):
            await node.start()
        await until(lambda: seeking.names() == {"a", "b", "c"})
        await moving.service.stop()
        moving.state.unlink()  # so it knows nobody to dial
        moving.service = moving.build()
        await moving.start()
        await until(moving.members_up)
