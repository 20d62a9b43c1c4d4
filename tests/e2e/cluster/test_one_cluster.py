"""Commands on one node cover the whole cluster: real processes, of which some are closed, old, frozen or revoked."""

import json
import signal
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import grpc
import pytest

from gossip.pki.identity import Authority, Identity, server_name
from gossip.pki.revocation_files import build_text
from smtp_edge.testing.admin_calls import AdminCalls
from smtp_edge.testing.cluster import Relay
from smtp_edge.tools.demo.cluster import Cluster, HostPlan
from smtpmesh.admin.v1 import admin_pb2 as pb
from smtpmesh.admin.v1 import admin_pb2_grpc as pb_grpc
from tests.closed_port import closed_port
from tests.support.processes.one_relay import send
from tests.support.processes.operator_commands import ask, edit
from tests.support.processes.scene import CALL_MAX_S, admin_calls, wait_members, wait_no_way, wait_until
from tests.support.servers.postgresql import postgresql
from tests.unit.smtp_edge.admin.views import make_identity

MAIL = b"Subject: waits\r\n\r\nhello\r\n"


@contextmanager
def changed(relay: Relay, old: str, new: str) -> Iterator[None]:
    """Run a relay with another configuration for a while."""
    before = relay.config.read_text()
    edit(relay, old, new)
    assert ask(relay, "reload").exit_code == 0
    yield
    relay.config.write_text(before)
    assert ask(relay, "reload").exit_code == 0


def queue_mail(relay: Relay, sender: str) -> str:
    code, reply = send(relay, MAIL, sender=sender)
    assert code == 250
    return reply.split()[-1]


def count_held(relay: Relay, sender: str) -> dict[str, int]:
    shown = json.loads(ask(relay, "queue", "--sender", sender, "--state", "held", "--json").stdout)
    return {name: len(queue["deliveries"]) for name, queue in shown["cluster"]["nodes"].items()}


def identity_of(relay: Relay) -> Identity:
    return Identity.load(*(relay.folder / name for name in ("ca.crt", "node.crt", "node.key")))


def call_gossip_port(relay: Relay, caller: Identity, stub: Any, method: str, request: Any) -> grpc.StatusCode:
    """Make a call at a relay's gossip port with any certificate, and return its status."""
    own = identity_of(relay)
    nodes = json.loads(ask(relay, "nodes", "--json").stdout)["nodes"]
    address = next(node["gossip_address"] for node in nodes if node["self"])
    credentials = grpc.ssl_channel_credentials(own.ca_pem, caller.key_pem, caller.certificate_pem)
    options = [("grpc.ssl_target_name_override", server_name(own.node_id))]
    with grpc.secure_channel(address, credentials, options) as channel:
        try:
            getattr(stub(channel), method)(request, timeout=10)
        except grpc.RpcError as error:
            return error.code()
    return grpc.StatusCode.OK


@pytest.fixture(scope="module")
def cluster(module_folder: Path) -> Iterator[Cluster]:
    """Three relays that allow changes from peers, before a smart host that is down. The first also has a port."""
    with Cluster(module_folder, hosts=(), external={"up": closed_port()}) as cluster:
        for relay in cluster.relays.values():
            edit(relay, "[admin]\n", '[admin]\npeers = "change"\n')
        first = cluster.relays["relay A"]
        edit(first, json.dumps(first.admin), '"127.0.0.1:0"')
        for relay in cluster.relays.values():
            relay.server.spawn()
        sockets = {name: relay.admin for name, relay in cluster.relays.items()}
        calls = AdminCalls(sockets | {first.name: f"unix:{first.data_dir}/admin.sock"}, CALL_MAX_S)
        wait_members(cluster, calls)
        wait_no_way(calls, cluster.relays, 2)
        yield cluster


@pytest.fixture
def relays(cluster: Cluster) -> list[Relay]:
    return list(cluster.relays.values())


def test_one_senders_mail_is_held_and_released_everywhere(relays: list[Relay]) -> None:
    a, b, c = relays
    ids = [queue_mail(relay, "news@demo.test") for relay in relays]
    wait_until(lambda: ask(a, "queue", "hold", "--sender", "news@demo.test").exit_code != 75, 30, "it is held")
    assert count_held(b, "news@demo.test") == {"relay-a": 1, "relay-b": 1, "relay-c": 1}
    listed = ask(c, "queue").stdout
    assert all(queue_id in listed for queue_id in ids)
    assert max(map(len, listed.splitlines())) <= 120
    assert f"{ids[2]} at relay-c" in ask(a, "why", ids[2]).stdout
    own = json.loads(ask(b, "queue", "--json").stdout)
    assert [item["queue_id"] for item in own["deliveries"]] == [ids[1]], "the top level is this node's, as it was"
    assert ask(b, "queue", "release", "--all", "--local").stdout == "relay-b: 1 delivery released\n"
    assert ask(b, "queue", "release", "--all", "--node", "relay-c").stdout == "relay-c: 1 delivery released\n"
    assert count_held(b, "news@demo.test") == {"relay-a": 1, "relay-b": 0, "relay-c": 0}


def test_a_reader_stays_a_reader(relays: list[Relay]) -> None:
    a, b, _ = relays
    listeners = json.loads(ask(a, "status", "--json").stdout)["listeners"]
    port = next(item.split()[1] for item in listeners if item.startswith("admin "))
    assert ask(a, "status", "--node", "relay-b", "--admin", port).exit_code == 0
    refused = ask(a, "node", "drain", "--node", "relay-b", "--admin", port)
    assert refused.exit_code == 1
    assert refused.stderr == "smtpmesh: relay-b: accepts no changes from a caller who may only read at relay-a\n"
    assert "draining" not in ask(b, "status").stdout


def test_the_local_socket_stays_beside_a_port(relays: list[Relay]) -> None:
    assert ask(relays[0], "reload").exit_code == 0


@pytest.mark.parametrize(("line", "reads"), [('peers = "read"\n', True), ("", False)])
def test_each_node_decides_what_its_peers_may_do(relays: list[Relay], line: str, reads: bool) -> None:
    a, b, _ = relays
    with changed(b, 'peers = "change"\n', line):
        listed = ask(a, "queue", "--json")
        assert listed.exit_code == 0
        assert list(json.loads(listed.stdout)["cluster"]["missing"]) == ([] if reads else ["relay-b"])
        assert ask(a, "queue", "--everywhere").exit_code == (0 if reads else 1)
        drained = ask(a, "host", "drain", "up")
        assert drained.exit_code == 1
        assert "not reached: relay-b, which may go on using up" in drained.stderr
        text = "up is drained on relay-a and relay-c but in use on relay-b"
        wait_until(lambda: text in ask(a, "health").stdout, 30, "gossip has spread the drains")
    wait_until(lambda: "host up since" in ask(b, "status").stdout, 30, "the relay takes the order with its new setting")
    assert ask(b, "host", "undrain", "up").exit_code == 0
    wait_until(lambda: "drained" not in ask(a, "health").stdout, 30, "gossip has spread the end of the drains")


def test_health_names_nodes_whose_routes_or_smart_hosts_differ(relays: list[Relay]) -> None:
    a, b, _ = relays
    with changed(b, f"port = {closed_port()}", f"port = {closed_port()}\nconnections_max = 7"):
        assert "differ" not in ask(a, "health").stdout
    with changed(b, 'host = "127.0.0.1"', 'host = "127.0.0.2"'):
        text = "the section smart_host up on relay-b differs"
        wait_until(lambda: text in ask(a, "health").stdout, 30, "gossip has spread the address")
    with changed(b, 'domains = ["*"]', 'domains = ["*.test"]'):
        text = "the section route on relay-b differs"
        wait_until(lambda: text in ask(a, "health").stdout, 30, "gossip has spread the routes")


def test_the_gossip_port_serves_only_members_and_forwards_nothing(cluster: Cluster, tmp_path: Path) -> None:
    a, b, _ = cluster.relays.values()
    read, change = ("GetStatus", pb.GetStatusRequest()), ("UndrainNode", pb.UndrainNodeRequest())
    assert call_gossip_port(a, identity_of(b), pb_grpc.AdminStub, *change) is grpc.StatusCode.OK
    again = pb.ForwardRequest(node_id=identity_of(b).node_id, method="GetStatus")
    assert (
        call_gossip_port(a, identity_of(b), pb_grpc.ForwardingStub, "Forward", again) is grpc.StatusCode.UNIMPLEMENTED
    )
    stranger = make_identity(tmp_path / "stranger", "relay-b", Authority.create("demo", at=datetime.now(UTC)))
    assert call_gossip_port(a, stranger, pb_grpc.AdminStub, *read) is grpc.StatusCode.UNAVAILABLE
    robot = make_identity(tmp_path / "robot", "robot", cluster.authority)
    assert call_gossip_port(a, robot, pb_grpc.AdminStub, *read) is grpc.StatusCode.OK
    assert call_gossip_port(a, robot, pb_grpc.AdminStub, *change) is grpc.StatusCode.PERMISSION_DENIED
    revocation = cluster.authority.revoke(robot.node_id, at=datetime.now(UTC), reason="test")
    (a.folder / "revocations").mkdir()
    text = build_text(revocation.encode(), cluster.authority.sign_revocation(revocation))
    (a.folder / "revocations" / f"{robot.node_id}.revoked").write_text(text)
    assert ask(a, "reload").exit_code == 0
    assert call_gossip_port(a, robot, pb_grpc.AdminStub, *read) is grpc.StatusCode.PERMISSION_DENIED


def test_a_frozen_node_is_named_and_fails_only_what_needs_it(relays: list[Relay]) -> None:
    a, _, c = relays
    assert c.server.process is not None
    c.server.process.send_signal(signal.SIGSTOP)
    try:
        for words, code in [("queue", 0), ("queue shape", 0), ("why nonesuch", 1), ("host undrain up", 1)]:
            result = ask(a, *words.split())
            assert (result.exit_code, "smtpmesh: relay-c: did not answer: " in result.stderr) == (code, True), words
    finally:
        c.server.process.send_signal(signal.SIGCONT)
    wait_until(lambda: ask(a, "queue", "--everywhere").exit_code == 0, 30, "the relay answers again")


@pytest.mark.peer("initdb")
def test_mail_in_a_shared_database_is_counted_and_changed_once(folder: Path) -> None:
    pytest.importorskip("psycopg")
    with (
        postgresql() as server,
        Cluster(folder, relays=("A", "B"), hosts=(), external={"up": closed_port()}) as cluster,
    ):
        store = f'[queue]\nstore = "{server.url()}"\nstore_password_file = "{server.password_file}"\n'
        a, b = cluster.relays.values()
        for relay in (a, b):
            edit(relay, "[queue]\n", store)
            edit(relay, "[admin]\n", '[admin]\npeers = "change"\n')
        cluster.start()
        wait_members(cluster, admin_calls(cluster))
        wait_no_way(admin_calls(cluster), [b.name], 1)
        queue_id = queue_mail(b, "news@demo.test")
        wait_until(lambda: ask(a, "queue", "hold", queue_id).stdout == "relay-b: 1 delivery held\n", 30, "it is held")
        assert "0 waiting, 1 held" in ask(a, "queue").stdout
        assert ask(a, "why", queue_id).stdout.count("message ") == 1
        assert ask(a, "queue", "remove", "--all", "--yes").stdout == "relay-b: 1 delivery removed\n"


def test_send_follows_a_message_to_the_next_node(folder: Path) -> None:
    with Cluster(folder, relays=("A", "B"), hosts=(HostPlan("A", refuse=("gone",)),)) as cluster:
        a, b = cluster.relays.values()
        cluster.start()
        wait_members(cluster, admin_calls(cluster))
        wait_until(lambda: "relay-b" in ask(a, "routes", "--json").stdout, 60, "the router has a link to relay-b")
        assert ask(a, "pin", "default", "relay-b", "--local").exit_code == 0

        def send_to(name: str) -> tuple[int, str]:
            result = ask(a, "send", f"{name}@example.org", "--wait")
            assert "\nrelayed to node relay-b " in result.stdout
            assert "room=" not in result.stdout
            return result.exit_code, result.stdout.splitlines()[-1]

        with changed(b, "[admin]\n", '[admin]\npeers = "read"\n'):
            code, last = send_to("ann")
            assert (code, last.partition(" at ")[0]) == (0, "relay-b: relayed to smart host a")
            assert send_to("gone")[0] == 1
        code, last = send_to("bob")
        assert (code, last.split(": ")[:2]) == (75, ["relay-b", "the outcome is not known"])


def test_send_follows_a_message_through_an_alias(folder: Path) -> None:
    table = "inline:{good@demo.test=ann@example.org, bad@demo.test=gone@example.org}"
    sink = f'[[sink]]\nuse = "aliases"\nwith = {{ tables = ["{table}"] }}\n'
    with Cluster(folder, relays=("A",), hosts=(HostPlan("A", refuse=("gone",)),), settings=sink) as cluster:
        cluster.start()
        (relay,) = cluster.relays.values()
        assert [ask(relay, "send", f"{name}@demo.test", "--wait").exit_code for name in ("good", "bad")] == [0, 1]
