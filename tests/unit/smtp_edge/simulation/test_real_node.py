"""A simulated relay is a real node: it has the features and the timeouts of one, and says what it leaves out."""

import subprocess
import sys
import warnings
from collections import Counter
from dataclasses import fields
from pathlib import Path

import pytest
from click.testing import CliRunner
from msgspec.structs import replace

from smtp_edge.cli.develop.simulate import simulate
from smtp_edge.features.builtin_sinks.webhook import WebhookAnswer
from smtp_edge.node.world import World
from smtp_edge.simulation import HostReply, Mesh, MeshError
from smtp_edge.simulation.settings import QUEUE
from smtp_edge.simulation.smtp.endpoint import ModelledWebhook

SPAM = "spam@example.net"
NODE = '[node]\nname = "a"\n[[smart_host]]\nname = "out"\nhost = "out.example"\n[[route]]\nvia = ["out"]\n'


def declare(mesh: Mesh, relays: str = "ab", **host: float) -> None:
    mesh.host("out", **host)  # type: ignore[arg-type]
    for name in relays:
        mesh.relay(name, exits=["out"])


def send(mesh: Mesh, relay: str, count: int, sender: str = "") -> None:
    for number in range(count):
        mesh.send(relay, [f"r{number}@example.org"], sender=sender)


def write_node(folder: Path, more: str) -> Path:
    (folder / "node.toml").write_text(NODE + more)
    return folder / "node.toml"


def read_health(mesh: Mesh, relay: str = "") -> list[tuple[int, str, str]]:
    return [(finding.level, finding.node, finding.text) for finding in mesh.health(relay, notes=True)]


def test_the_simulator_replaces_every_part_of_the_world(mesh: Mesh) -> None:
    declare(mesh, "a")
    simulated, real = mesh.run(0).relays["a"].node.world, World()
    kept = [item.name for item in fields(World) if getattr(simulated, item.name) == getattr(real, item.name)]
    assert kept == ["config_path", "targets"], "a simulated reload reads no file, and targets do no I/O"


# -- senders -----------------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_a_sender_limit_counts_over_all_relays(mesh: Mesh) -> None:
    declare(mesh, "abc")
    mesh.sender_limit("10/hour", action="refuse")
    for name in "abc":
        mesh.load(name, 10, until=1.05, even=True, user="ann")
    mesh.load("a", 10, until=0.55, even=True, user="bob")
    mesh.run(2)
    assert (mesh.ledger.offered, mesh.delivered) == (35, 15)


@pytest.mark.slow
def test_relays_that_are_cut_off_from_each_other_keep_to_a_sender_limit_together(mesh: Mesh) -> None:
    declare(mesh)
    mesh.sender_limit("10/hour", by="sender")
    mesh.partition(["a"], ["b"], at=0)
    for name in "ab":
        mesh.load(name, 10, since=8, until=9.05, even=True, sender=SPAM)
    mesh.run(10)
    assert (mesh.taken("a", "out"), mesh.taken("b", "out")) == (5, 5)


@pytest.mark.slow
def test_a_sender_limit_survives_a_kill_and_ends_with_its_period(mesh: Mesh) -> None:
    declare(mesh, "a")
    mesh.sender_limit("3/minute", by="sender", action="hold")
    send(mesh, "a", 2, SPAM)
    mesh.restart("a", at=2)
    send(mesh.run(3), "a", 3, SPAM)
    assert (mesh.run(1).delivered, mesh.held) == (3, 2)
    send(mesh.run(70), "a", 1, SPAM)
    assert mesh.run(1).delivered == 4


@pytest.mark.slow
def test_a_stop_reaches_all_relays_even_one_that_was_down(mesh: Mesh) -> None:
    declare(mesh, "abc")
    mesh.kill("c", at=0)
    mesh.stop_sender("a", SPAM, at=1)
    mesh.restart("c", at=2)
    mesh.run(2.2)
    for name in "abc":
        send(mesh, name, 2, SPAM)
        send(mesh, name, 1)
    assert (mesh.run(2).delivered, mesh.held) == (3, 6)
    mesh.resume_sender("b", SPAM)
    assert (mesh.run(3).delivered, mesh.held) == (9, 0)


def test_mistakes_about_senders_are_errors_of_the_mesh(mesh: Mesh) -> None:
    declare(mesh, "a")
    with pytest.raises(MeshError, match="sender_limit: action: must be one of"):
        mesh.sender_limit("1/hour", action="drop")
    mesh.stop_sender("a", "", at=0)
    with pytest.raises(MeshError, match="a has refused an order: the name of the sender is not valid"):
        mesh.run(1)


# -- orders, events and overload ---------------------------------------------------------------------------------------


@pytest.mark.slow
def test_held_mail_stays_over_a_restart_until_it_is_released(mesh: Mesh) -> None:
    declare(mesh, "a", greylist_s=2)
    send(mesh, "a", 3)
    mesh.hold("a", at=1)
    mesh.restart("a", at=2)
    assert (mesh.run(40).delivered, mesh.held) == (0, 3)
    mesh.release("a")
    assert (mesh.run(1).delivered, mesh.held) == (3, 0)


@pytest.mark.slow
def test_a_drain_is_on_the_disk_of_its_relay(mesh: Mesh) -> None:
    declare(mesh, "a")
    mesh.drain("a", at=0)
    mesh.restart("a", at=1)
    assert read_health(mesh.run(2)) == [
        (2, "a", "no node accepts mail: a is drained"),
        (0, "a", "draining, by simulation"),
    ]
    mesh.destroy("a")
    mesh.restart("a")
    assert read_health(mesh.run(1)) == []


@pytest.mark.slow
@pytest.mark.mesh(delivery_events=True)
def test_events_wait_for_their_endpoint_and_are_not_counted_as_mail(mesh: Mesh) -> None:
    mesh.host("out", replies=[HostReply(550, recipient="gone@*")])
    mesh.relay("a", exits=["out"])
    mesh.relay("b")
    mesh.answer_events(503, at=0)
    mesh.send("b", ["ann@example.org", "gone@example.org"], at=0.5)
    assert (mesh.run(3).delivered, mesh.queued, mesh.delivery_events) == (1, 0, [])
    mesh.answer_events(200)
    assert mesh.run_until(lambda: len(mesh.delivery_events) == 2)
    told = {(event["type"], event["data"]["recipient"]) for event in mesh.delivery_events}
    assert told == {("relayed", "ann@example.org"), ("failed", "gone@example.org")}


@pytest.mark.slow
@pytest.mark.mesh(delivery_events=True, queue=replace(QUEUE, retry_first_s=60, retry_max_s=600))
def test_events_that_always_get_500_do_not_hold_up_the_others(mesh: Mesh, monkeypatch: pytest.MonkeyPatch) -> None:
    ask = ModelledWebhook._ask

    async def refuse_some(sink, queue_id, request):
        return WebhookAnswer(500) if b"odd" in request.body else await ask(sink, queue_id, request)

    monkeypatch.setattr(ModelledWebhook, "_ask", refuse_some)
    declare(mesh, "a")
    for number in range(3):
        mesh.send("a", f"odd{number}@example.org", at=number / 10)
    for number in range(20):
        mesh.send("a", f"ann{number}@example.org", at=1 + 5 * number)
    assert len(mesh.run(110).delivery_events) == 20


@pytest.mark.slow
@pytest.mark.mesh(delivery_events=True, queue=replace(QUEUE, retry_first_s=600, retry_max_s=600))
def test_the_events_of_a_burst_share_entries_and_one_that_fails_is_soon_repeated_alone(
    mesh: Mesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    ask, entries = ModelledWebhook._ask, []

    async def fail_once(sink, queue_id, *request):
        entries.append(queue_id)
        is_first_failure = entries.count(queue_id) == 2 and len(set(entries)) == len(entries) - 1
        return WebhookAnswer(500) if is_first_failure else await ask(sink, queue_id, *request)

    monkeypatch.setattr(ModelledWebhook, "_ask", fail_once)
    declare(mesh, "a")
    send(mesh, "a", 60)
    assert mesh.run_until(lambda: len(mesh.delivery_events) == 60, limit_s=20)
    assert len({event["id"] for event in mesh.delivery_events}) == 60
    assert len(entries) == 61
    assert len(set(entries)) < 30


@pytest.mark.mesh(queue=replace(QUEUE, entries_max=4, cut_through=False))
def test_a_relay_with_a_full_queue_is_overloaded(mesh: Mesh) -> None:
    declare(mesh, "a", greylist_s=600)
    send(mesh, "a", 4)
    assert (2, "a", "takes no mail: 4 undelivered messages") in read_health(mesh.run(1), "a")


@pytest.mark.slow
def test_health_names_a_dead_host_and_a_dead_relay_until_they_are_back(mesh: Mesh) -> None:
    declare(mesh)
    assert read_health(mesh) == []
    mesh.kill("out")
    mesh.kill("b")
    send(mesh, "a", 1)
    assert set(read_health(mesh.run(10))) == {
        (2, "a", "out is down at out.test:25: connect: connection refused"),
        (2, "a", "unreachable: b"),
    }
    mesh.restart("out")
    mesh.restart("b")
    assert read_health(mesh.run(10)) == []


# -- workers -----------------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_workers_share_the_clients_and_the_fate_of_their_machine(mesh: Mesh) -> None:
    mesh.host("out")
    mesh.relay("a", exits=["out"], workers=2)
    send(mesh, "a", 20)
    assert min(worker.counters.accepted for worker in mesh.run(1).relays.values()) >= 5
    mesh.kill("a-1")
    send(mesh, "a", 5)
    assert mesh.run(1).taken("a", "out") == 25
    mesh.kill("a")
    send(mesh, "a", 5)
    assert mesh.run(1).ledger.refused == 5


@pytest.mark.slow
@pytest.mark.mesh(copies=2)
def test_a_worker_keeps_its_copies_on_another_machine(mesh: Mesh) -> None:
    mesh.host("out")
    mesh.relay("a", exits=["out"], workers=4)
    mesh.relay("b")
    keepers = Counter(worker.node.copies.status().keeper for worker in mesh.run(1).relays.values())
    assert keepers["b"] == 4


@pytest.mark.slow
def test_the_workers_of_a_file_take_each_others_stops_and_other_relays_do_not(mesh: Mesh, tmp_path: Path) -> None:
    path = write_node(tmp_path, "")
    path.write_text(NODE.replace('"a"\n', '"a"\nworkers = 2\n'))
    mesh.node(path)
    mesh.relay("b", exits=["out"])
    mesh.stop_sender("a-1", SPAM, at=0)
    mesh.stop_sender("b", "other@example.net", at=0)
    send(mesh.run(1), "a-2", 1, SPAM)
    send(mesh, "a-2", 2, "other@example.net")
    assert (mesh.run(1).held, mesh.delivered) == (1, 2)


# -- limits and timeouts -----------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_connections_max_of_a_host_is_for_the_whole_cluster(mesh: Mesh) -> None:
    declare(mesh, "abc", reply_delay_s=1, reply_spread=0, connections_max=3)
    for name in "abc":
        mesh.load(name, 2, even=True)
    assert 2 < mesh.run(12).throughput_mps(4, 12) <= 3.2


@pytest.mark.slow
def test_a_relay_waits_for_minutes_for_the_reply_to_a_final_dot(mesh: Mesh) -> None:
    declare(mesh, "a", reply_delay_s=400, reply_spread=0)
    send(mesh, "a", 1)
    assert (mesh.run(450).delivered, mesh.doubled, mesh.queued) == (1, 0, 0)


@pytest.mark.slow
@pytest.mark.parametrize(("reply_delay_s", "doubled"), [(25, 0), (100, 1)])
def test_a_stopping_relay_waits_50_seconds_for_final_replies(mesh: Mesh, reply_delay_s: float, doubled: int) -> None:
    declare(mesh, "a", reply_delay_s=reply_delay_s, reply_spread=0)
    send(mesh, "a", 1)
    mesh.stop("a", at=1)
    assert not mesh.run(53).relays["a"].running
    mesh.restart("a")
    assert mesh.run(30).doubled == doubled


@pytest.mark.slow
@pytest.mark.mesh(copies=2, copies_takeover="alone")
def test_mail_that_is_taken_over_gets_the_routes_of_its_new_relay_before_it_is_sent(mesh: Mesh) -> None:
    mesh.host("old", reply_delay_s=0.1)
    mesh.host("new")
    mesh.route("wide", ["*"], via=["old"])
    mesh.relay("a", exits=["old"])
    mesh.relay("b", exits=["old", "new"])
    mesh.answer("old", HostReply(450, recipient="r*", status="4.2.1"), at=0)
    heir = mesh.run(0).relays["b"]
    (wide,) = heir.settings.route
    heir.reload(replace(heir.settings, route=(replace(wide, name="org", domains=("example.org",), via=("new",)), wide)))
    mesh.block("a", "b")
    send(mesh, "a", 5)
    mesh.run(1).destroy("a")
    mesh.answer("old")
    assert mesh.run_until(lambda: mesh.delivered == 5)
    assert (mesh.taken("b", "new"), mesh.taken("b", "old")) == (5, 0)


REPLAY = """
from smtp_edge.simulation import Mesh
with Mesh(seed=3, copies=2, delivery_events=True) as mesh:
    mesh.host("out", 20, greylist_s=2)
    mesh.relay("a", exits=["out"], workers=2)
    mesh.relay("b")
    mesh.relay("c")
    mesh.sender_limit("20/minute", action="hold")
    for name in "abc":
        mesh.load(name, 3, user="ann")
    mesh.stop_sender("b", "client.test", at=1)
    mesh.resume_sender("c", "client.test", at=2)
    mesh.play_faults(4, 5, kinds=["kill", "cut"])
    print(mesh.held, mesh.ledger.arrived, mesh.delivery_events)
"""


@pytest.mark.release
def test_a_seed_with_all_features_gives_the_same_run_in_another_process() -> None:
    first, second = (
        subprocess.check_output([sys.executable, "-c", REPLAY], env={"PYTHONHASHSEED": seed}, text=True, timeout=120)
        for seed in "12"
    )
    assert "'relayed'" in first
    assert first == second


# -- what is left out --------------------------------------------------------------------------------------------------


def test_the_sender_limits_of_a_file_apply_without_a_warning(mesh: Mesh, tmp_path: Path) -> None:
    with warnings.catch_warnings(action="error"):
        mesh.node(write_node(tmp_path, '[[sender_limit]]\nby = "sender"\nlimits = ["5/hour"]\naction = "refuse"\n'))
    send(mesh, "a", 8, SPAM)
    assert mesh.run(1).delivered == 5


@pytest.mark.parametrize(
    ("more", "named"),
    [
        (f'[[access]]\naction = "reject"\nsender = ["{SPAM}"]', "[[access]]"),
        ('[[sink]]\nuse = "ratelimit"', "[[sink]] ratelimit"),
        ('[queue]\nstore = "postgresql://mail@db.example/mail"', "PostgreSQL in [queue] store"),
        ('[[tls]]\ndomains = ["*"]\nlevel = "verified"', "[[tls]]"),
        ('[[smart_host]]\nname = "safe"\nhost = "safe.example"\ntls = "starttls"', "[[smart_host]] safe"),
        ('[[listener]]\nprotocol = "http"\nallow_networks = ["127.0.0.0/8"]', "[[listener]] smtp"),
        (
            '[[smart_host]]\nname = "api"\nprotocol = "mailgun"\ndomain = "a.example"\npassword_file = "key"',
            "the provider API of [[smart_host]] api",
        ),
        ('[[listener]]\nname = "office"\nlimits = { messages_per_minute = 2 }', "[[listener]] office"),
        ('[[sender_limit]]\nby = "client"\nlimits = ["9/hour"]', "[[sender_limit]] client"),
    ],
)
def test_a_warning_names_what_is_left_out_and_the_rest_runs(mesh: Mesh, tmp_path: Path, more: str, named: str) -> None:
    with pytest.warns(UserWarning, match="^the simulation of a leaves out ") as caught:
        mesh.node(write_node(tmp_path, more))
    assert named in str(caught[0].message)
    send(mesh, "a", 1)
    assert mesh.run(1).delivered == 1


def test_the_command_prints_what_is_left_out(tmp_path: Path) -> None:
    write_node(tmp_path, f'[[access]]\naction = "reject"\nsender = ["{SPAM}"]')
    (tmp_path / "mesh.toml").write_text('[[node]]\npath = "node.toml"\n[[load]]\nrelay = "a"\nrate_mps = 5\n')
    result = CliRunner().invoke(simulate, [str(tmp_path / "mesh.toml"), "--duration", "2"])
    assert (result.exit_code, result.stderr) == (0, "smtpmesh: warning: the simulation of a leaves out [[access]]\n")


@pytest.mark.slow
def test_mail_that_exists_only_as_a_second_copy_is_counted() -> None:
    with Mesh(copies=2) as mesh:
        mesh.host("out")
        mesh.relay("a", exits=["out"])
        mesh.relay("b")  # without an exit, so that all mail stays at a
        mesh.kill("out", at=0)
        send(mesh.run(3), "a", 3)
        mesh.run(3).destroy("a")
        mesh.run(1)
        assert (mesh.accepted, mesh.queued, mesh.in_copies, mesh.lost) == (3, 0, 3, 0)
