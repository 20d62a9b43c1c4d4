"""Standing orders in real relays: with an absent node, beside the last release, and in PostgreSQL."""

import shutil
from pathlib import Path

import pytest

from smtp_edge.testing.cluster import Relay
from smtp_edge.tools.demo.cluster import Cluster
from tests.support.processes.one_relay import send
from tests.support.processes.operator_commands import ask, edit, list_deliveries, smtpmesh, stop
from tests.support.processes.releases import RELEASES, from_release, unpack_release
from tests.support.processes.scene import admin_calls, wait_empty, wait_members, wait_until
from tests.support.servers.keeper import Keeper
from tests.support.servers.postgresql import postgresql

MAIL = b"Subject: hello\r\n\r\nhello\r\n"
ALL = {"drain", "pin", "stop"}


def order(relay: Relay, *words: str) -> str:
    done = smtpmesh(relay, *words)
    assert done.returncode == 0, done.stderr
    return done.stdout + done.stderr


def give_all(relay: Relay) -> list[str]:
    return [
        order(relay, "pin", "default", "spare", "--everywhere"),
        order(relay, "host", "drain", "main"),
        order(relay, "sender", "stop", "sender:ann@demo.test"),
    ]


def list_orders(cluster: Cluster, relay: Relay) -> set[str]:
    calls = admin_calls(cluster)
    orders = calls.call(relay.name, "GetOrders").orders
    listed = {"drain": orders.hosts, "pin": orders.pins, "stop": calls.call(relay.name, "ListSenders").stops}
    return {kind for kind, items in listed.items() if items}


def start(cluster: Cluster, *relays: Relay) -> None:
    for relay in relays:
        relay.server.spawn()
    for relay in relays:
        cluster.wait_relay(relay)


def allow_changes(cluster: Cluster) -> None:
    for relay in cluster.relays.values():
        edit(relay, "[admin]\n", '[admin]\npeers = "change"\n')


def test_an_order_fails_for_an_absent_node_unless_that_has_stopped_without_mail(folder: Path) -> None:
    """Scripts rely on these exit codes, because a node that is only cut off goes on sending."""
    orders = (
        "host drain main",
        "host undrain main --everywhere",
        "pin default main --everywhere",
        "unpin default --everywhere",
        "sender remove ann",
    )
    commands = (*orders, "sender remove ann --dry-run", "sender release ann")
    with Keeper() as keeper, Cluster(folder, hosts=(), external={"main": keeper.port}) as cluster:
        a, b, c = cluster.relays.values()
        allow_changes(cluster)
        cluster.start()
        wait_members(cluster, admin_calls(cluster))

        def list_codes() -> dict[str, int]:
            return {words: ask(a, *words.split()).exit_code for words in commands}

        def say(words: str) -> str:
            return " ".join(ask(a, *words.split()).stderr.split())

        assert ask(a, "sender", "stop", "ann").exit_code == 0
        stop(c)
        wait_until(lambda: "stopped" in ask(a, "nodes").stdout, 30, "the relay is known to have stopped")
        assert list_codes() == dict.fromkeys(commands, 0)
        assert say("host drain main").endswith("; it learns the order when it is back")
        assert "there is no smart host 'mian'" in say("host drain mian")

        b.server.kill()
        assert list_codes() == dict.fromkeys(commands, 1)
        assert "there is no smart host 'mian'" in say("host drain mian")
        for words in orders:  # a revoked node is not told, and sees the others just as this one does
            assert "if this node is not revoked, it learns the order when it is back" in say(words), words


@pytest.mark.peer("initdb")
def test_orders_quotas_and_history_survive_the_loss_of_all_data_folders(folder: Path) -> None:
    with postgresql() as server, Keeper() as keeper:
        settings = f'[queue]\nstore = "{server.url()}"\nstore_password_file = "{server.password_file}"\n'
        external = {"main": keeper.port, "spare": keeper.port}
        with Cluster(folder, relays="AB", hosts=(), external=external, settings=settings) as cluster:
            a, b = cluster.relays.values()
            calls = admin_calls(cluster)
            allow_changes(cluster)
            for relay in (a, b):
                edit(relay, 'name = "spare"\n', 'name = "spare"\nlimits = ["100/month"]\n')
            cluster.start()
            wait_members(cluster, calls)
            order(b, "pin", "default", "spare")
            assert [send(b, MAIL, f"r{number}")[0] for number in range(3)] == [250] * 3
            wait_until(lambda: len(keeper.messages) == 3, 60, "the mail arrives")
            wait_empty(calls, cluster.relays)
            stop(b)
            wait_until(lambda: "stopped" in order(a, "nodes"), 30, "the other relay is known to have stopped")
            for said in give_all(a):
                assert "relay-b" in said
                assert "when it is back" in said
            stop(a)
            for relay in (a, b):
                shutil.rmtree(relay.data_dir)

            start(cluster, b)
            assert list_orders(cluster, b) == ALL
            assert "for the cluster" in order(b, "status")
            assert [use.used for use in calls.call(b.name, "GetRoutes").limits] == [3]

            start(cluster, a)
            wait_members(cluster, calls)
            wait_until(
                lambda: "relay-b" in {it.name for it in calls.call(a.name, "ListPresences").presences}, 30, "it is seen"
            )
            stop(b)
            wait_until(lambda: smtpmesh(a, "node", "forget", "relay-b").returncode == 0, 30, "the relay is forgotten")

            def is_found() -> bool:
                said = smtpmesh(a, "find", "--to", "demo.test")
                return (
                    all(f"r{number}@demo.test" in said.stdout for number in range(3)) and "missing" not in said.stdout
                )

            wait_until(is_found, 60, "the survivor has the history, and reports no gap")


def test_stops_pass_between_this_release_and_the_last_and_outlast_a_rollback(folder: Path) -> None:
    if (release := unpack_release(RELEASES[-1])) is None:
        pytest.skip("this checkout does not have the last release")
    with Keeper() as keeper, Cluster(folder, relays="AB", hosts=(), external={"main": keeper.port}) as cluster:
        new, old = cluster.relays.values()
        allow_changes(cluster)
        old.server.command = from_release(release, old.server.command)
        cluster.start()
        calls = admin_calls(cluster)
        wait_members(cluster, calls)

        def list_stopped(relay: Relay) -> list[str]:
            return sorted(item.name for item in calls.call(relay.name, "ListSenders").stops)

        def start_empty(relay: Relay) -> None:
            stop(relay)
            for path in [*relay.folder.rglob("orders.*"), *relay.folder.rglob("stopped-senders.json")]:
                path.unlink()
            start(cluster, relay)

        order(new, "sender", "stop", "user:ann")
        assert list_stopped(old) == ["user:ann"]
        order(old, "sender", "stop", "user:bob")
        assert list_stopped(new) == ["user:ann", "user:bob"]
        for relay in (new, old):
            start_empty(relay)
            assert list_stopped(relay) == ["user:ann", "user:bob"]

        stop(old)
        order(new, "sender", "resume", "user:ann")
        order(new, "sender", "stop", "sender:eve@demo.test")
        stop(new)
        new.server.command = from_release(release, new.server.command)
        start(cluster, new)
        assert list_stopped(new) == ["sender:eve@demo.test", "user:bob"]
        assert send(new, MAIL, sender="eve@demo.test")[0] == 250
        assert [item["state"] for item in list_deliveries(new, "--local")] == ["held"]
