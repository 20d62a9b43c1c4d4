"""`node`, `host`, `pin`, `unpin` against a real admin server: what they say, how they end, and who may."""

import json
from collections.abc import Iterator
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import grpc
import pytest
from click.testing import CliRunner, Result
from msgspec import structs
from structlog.testing import capture_logs

from gossip.pki.identity import Authority
from gossip.transport.client import open_channel
from router.decision import AttemptOutcome, Hop, OutcomeKind
from smtp_edge.admin.responses.drain_progress import read_progress
from smtp_edge.cli import cli
from smtp_edge.cli.operate import drain
from smtp_edge.core.queue.entry import DeliveryState
from smtp_edge.setup.reload import ReloadReport
from smtpmesh.admin.v1 import admin_pb2 as pb
from smtpmesh.admin.v1 import admin_pb2_grpc as pb_grpc
from tests.e2e.support import reflection_client
from tests.support.simulation.example_meshes import refuse
from tests.unit.smtp_edge.admin.network_calls import call_over_tls, network_address
from tests.unit.smtp_edge.admin.views import PEER, FakeView, Served, make_identity
from tests.unit.smtp_edge.cli.invocations import ask, cells, show
from tests.unit.smtp_edge.core.queue.builders import build_deferral, build_new, hold
from tests.waiting import LIMIT_S


@pytest.fixture(autouse=True)
def quick(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """The node's log goes to the same standard output here as what the command says."""
    monkeypatch.setattr(drain, "POLL_S", 0.01)
    monkeypatch.setenv("LOGNAME", "sue")
    with capture_logs():
        yield


def orders(served: Served) -> dict[str, Any]:
    found: dict[str, Any] = json.loads(show(served, "status", "--json"))["orders"]
    return found


def smtp_health(served: Served) -> str:
    answer = reflection_client.call(served.address, reflection_client.HEALTH, "Check", {"service": "smtpmesh.smtp"})
    return str(answer["status"])


# -- nodes -------------------------------------------------------------------------------------------------------------


def test_a_node_is_drained_and_takes_mail_again(served: Served) -> None:
    hint = "`smtpmesh node drain --wait` shows the progress\n"
    assert show(served, "node", "drain") == f"relay-a is draining; {hint}"
    assert show(served, "node", "drain") == f"relay-a is draining already; {hint}"
    assert cells(show(served, "status"), "draining")[1] == "since 2026-03-01T12:00:00.000Z, by sue"
    assert smtp_health(served) == "NOT_SERVING"
    assert show(served, "node", "undrain") == "relay-a accepts mail again\n"
    assert show(served, "node", "undrain") == "relay-a accepts mail: it was not draining\n"
    assert smtp_health(served) == "SERVING"
    assert served.view.drains == [True, False]
    assert "drain" not in orders(served)


def test_only_the_node_that_is_named_is_drained(served):
    assert ask(served, "node", "drain", "nobody").exit_code == 1
    assert served.view.drains == []
    assert "`smtpmesh node drain relay-a --wait`" in show(served, "node", "drain", "relay-a")
    show(served, "node", "undrain", "relay-a")
    assert served.view.drains == [True, False]


def test_orders_show_in_the_monitor_with_who_asked(served: Served) -> None:
    show(served, "node", "drain")
    subscription = served.view.events.subscribe(recent_count=5)
    named = [told.event.text for told in subscription._backlog]
    assert named == ["this node is being drained (by sue)"]


def test_waiting_ends_when_nothing_is_left(served: Served) -> None:
    text = show(served, "node", "drain", "--wait")
    assert text.splitlines()[-1][8:] == "  relay-a  drained: no mail is left"
    shown = json.loads(show(served, "node", "drain", "--wait", "--json"))
    assert (shown["done"], shown["waiting"]) == (True, "0")


def test_waiting_names_what_could_not_leave(served: Served) -> None:
    at = datetime.now(UTC)
    claims = [served.run(served.view.store.put(build_new(received_at=at), claim=True)).claims[0] for _ in range(3)]
    later = (at - datetime(2026, 3, 1, 12, 0, tzinfo=UTC)) / timedelta(minutes=1) + 60
    served.run(served.view.store.settle([build_deferral(claims[0], later)]))
    deferred = claims[0].delivery.queue_id
    held = claims[1].delivery.queue_id
    served.run(served.view.store.settle([build_deferral(claims[1], later)]))
    served.run(hold(served.view.store, held))
    served.view.inbound.session_count = 1
    for hop in ("a", "b"):
        show(served, "host", "drain", hop)
    served.view.engine.peer_session(PEER, False, served.view.now())
    result = ask(served, "node", "drain", "--wait", "--timeout", "0.05s")
    assert result.exit_code == 1
    assert "2 waiting (1 deferred), 0 in flight, 0 in doubt, 1 held, 1 client still submitting" in result.stdout
    lines = result.stderr.splitlines()
    assert lines[0] == "smtpmesh: relay-a is not drained after 0 s; this is left:"
    assert lines[1] == "smtpmesh: route default: 2 waiting: no next hop can take it now"
    assert "smtpmesh: 1 held" in lines
    assert "smtpmesh: 1 client still submitting" in lines
    (line,) = [line for line in lines if deferred in line]
    assert line.endswith(": no next hop can take it now, and its next attempt is not due")
    assert any(held in line and line.endswith("held") for line in lines)


def test_waiting_ends_when_somebody_takes_the_order_back(served: Served, monkeypatch: pytest.MonkeyPatch) -> None:
    served.run(served.view.store.put(build_new(received_at=datetime.now(UTC)), claim=False))
    first = iter([True])

    def interfere(_: float) -> None:
        if next(first, False):
            served.run(served.view.overrides.undrain_node("tom"))

    monkeypatch.setattr(drain.time, "sleep", interfere)
    result = ask(served, "node", "drain", "--wait")
    assert result.exit_code == 1
    assert result.stderr == "smtpmesh: relay-a is no longer draining: somebody ended the drain\n"


def test_deferred_mail_that_can_leave_shows_its_next_hop(served: Served) -> None:
    served.run(served.view.store.put(build_new(received_at=datetime.now(UTC)), claim=False))
    shown = served.run(_progress(served))
    assert [item.reason for item in shown.deliveries] == ["goes to host:a"]
    assert [item.state for item in shown.deliveries] == [DeliveryState.QUEUED.value]


async def _progress(served: Served) -> pb.GetDrainResponse:
    return await read_progress(served.view)


# -- hosts -------------------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_a_host_is_drained_on_the_node_that_is_asked(served: Served) -> None:
    assert show(served, "host", "drain", "a") == "relay-a: a gets no new mail\n"
    assert show(served, "host", "drain", "host:a") == "relay-a: host:a gets no new mail, as before\n"
    row = cells(show(served, "routes", "default"), "a")
    assert row[2:4] == ["draining", "draining"]
    assert "it is being drained: by sue" in show(served, "routes", "default")
    assert cells(show(served, "status"), "drained")[1].startswith("host a since ")
    assert show(served, "host", "undrain", "a") == "relay-a: a is used again\n"
    assert show(served, "host", "undrain", "a") == "relay-a: a is not drained, as before\n"


def test_a_host_that_is_not_there_is_named_with_those_that_are(served: Served) -> None:
    result = ask(served, "host", "drain", "zz")
    assert result.exit_code == 1
    assert result.stderr.splitlines()[0] == "smtpmesh: there is no smart host 'zz' here; there are: a, b"


def test_everywhere_names_the_nodes_that_did_not_get_the_order(served: Served) -> None:
    result = ask(served, "host", "drain", "a", "--everywhere")
    assert result.exit_code == 1
    assert result.stdout == "relay-a: a gets no new mail\n"
    assert result.stderr.splitlines() == [
        "smtpmesh: while a is drained, mail of partners would have no way out from relay-a",
        f"smtpmesh: relay-b: did not answer: cannot connect to {served.view.peer_address}",
        "smtpmesh: relay-c: did not answer: unreachable for 40 s",
        "smtpmesh: not reached: relay-b, relay-c, which may go on using a, also after a restart",
        "smtpmesh: they do not learn the order later; run `smtpmesh host drain a` on each of these nodes once it is up",
    ]
    shown = json.loads(ask(served, "host", "undrain", "a", "--everywhere", "--json").stdout)
    assert [item["outcome"] for item in shown["nodes"]] == ["changed", "not told", "not told"]


@pytest.mark.slow
def test_everywhere_asks_those_that_can_be_reached(
    served: Served, tmp_path: Path, authority: Authority, networked: Served, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A node that answers no peers is still called at its own address, with the caller's certificate."""
    monkeypatch.setattr("tests.unit.smtp_edge.admin.views.PEER", networked.view.identity.node_id)
    served.view.peer_address = networked.serve_peers()
    monkeypatch.setattr(
        "smtp_edge.admin.calls.forwarder.open_channel",
        lambda _, *rest, **more: open_channel(networked.view.identity, *rest, **more),
    )
    identity_folder = tmp_path / "caller"
    make_identity(identity_folder, "ops", authority)
    (identity_folder / "node.toml").write_text('[node]\nname = "x"\n[[route]]\nvia = ["mx"]\n')
    address = f"{network_address()}:{networked.address.rpartition(':')[2]}"
    served.view.admin_addresses = {"relay-b": address}
    words = ["host", "drain", "b", "--everywhere", "--config", str(identity_folder / "node.toml")]
    result = ask(served, *words)
    lines = result.stdout.splitlines()
    assert lines[:2] == ["relay-a: b gets no new mail"] * 2  # both fakes have the same name
    assert "not reached: relay-c," in result.stderr
    assert list(networked.view.overrides.orders.hosts) == ["b"]
    assert networked.view.overrides.orders.hosts["b"].by == "sue at ops"


# -- pins --------------------------------------------------------------------------------------------------------------


def test_a_class_is_pinned_and_the_table_says_so(served: Served) -> None:
    until = "2026-03-01T14:00:00.000Z"
    assert show(served, "pin", "default", "b", "--for", "2h") == (
        f"relay-a: all mail of default goes to b until {until}\n"
    )
    text = show(served, "routes", "default")
    assert "route default: 0 waiting (pinned to b for 2.0 h more)" in text
    assert cells(text, "a")[2] == "pinned-elsewhere"
    assert cells(text, "b")[2] == "chosen"
    assert "has pinned the route to it (pinned to b for 2.0 h more)" in show(served, "explain", "x@y.test")
    given = "since 2026-03-01T12:00:00.000Z, by sue, for this node"
    assert cells(show(served, "status"), "pinned")[1] == f"default to b until {until}, {given}"
    assert show(served, "unpin", "default") == "relay-a: default is no longer pinned\n"
    assert show(served, "unpin", "default") == "relay-a: default was not pinned\n"


@pytest.mark.parametrize("name", ["relay-b", PEER, f"peer:{PEER}", "peer:relay-b"])
def test_a_class_may_be_pinned_to_a_node_by_its_name_or_id(served: Served, name: str) -> None:
    shown = json.loads(show(served, "pin", "default", name, "--json"))
    assert shown["pin"]["hop"] == f"peer:{PEER}"
    assert shown["pin"]["until"] == "2026-03-01T13:00:00.000Z"


def test_a_domain_of_direct_delivery_may_be_pinned(served: Served) -> None:
    name = "mx:direct.example"
    assert f"{name} goes to direct.example" in show(served, "pin", name, name)


@pytest.mark.parametrize(
    ("words", "code", "text"),
    [
        (["pin", "nope", "a"], 1, "there is no route 'nope' here; there are: default, partners"),
        (["pin", "partners", "b"], 1, ": b is no smart host of the route partners here; there are: a"),
        (["pin", "default", "zz"], 1, "no node or smart host 'zz'; there are the nodes relay-a, relay-b, relay-c"),
        (["pin", "default", "peer:zz"], 1, "no node 'zz'; there are: relay-a, relay-b, relay-c"),
        (["pin", "default", "relay-a"], 1, "there is no link to relay-a here"),
        (["pin", "default", "a", "--for", "8d"], 1, "a pin lasts more than 0 s and at most 7 days, not 691200 s"),
        (["pin", "default", "a", "--for", "soon"], 2, "'soon' is not a duration; write 90s, 30m, 2h or 1d"),
        (["pin", "default", "a", "--for", "0"], 2, "'0' is not a duration"),
        (["node", "drain", "--timeout", "x"], 2, "'x' is not a duration"),
    ],
)
def test_an_invalid_order_is_refused_with_the_reason(served: Served, words: list[str], code: int, text: str) -> None:
    result = ask(served, *words)
    assert (result.exit_code, result.stdout) == (code, "")
    assert text in " ".join(result.stderr.split())
    assert served.view.overrides.orders.pins == {}


# -- who may -----------------------------------------------------------------------------------------------------------


@pytest.fixture
def authority() -> Authority:
    return Authority.create("test", at=datetime.now(UTC))


@pytest.fixture
def networked(tmp_path: Path, authority: Authority) -> Iterator[Served]:
    """A server on every address whose configuration names one operator."""
    folder = tmp_path / "n"
    view = FakeView(folder, make_identity(folder, authority=authority))
    admin = structs.replace(view.settings.admin, operators=("ops",))
    view.settings = structs.replace(view.settings, admin=admin)
    served = Served(view, "0.0.0.0:0")
    yield served
    served.close()


def stub(served: Served, folder: Path, name: str, authority: Authority) -> tuple[grpc.Channel, pb_grpc.AdminStub]:
    caller, own = make_identity(folder / name, name, authority), served.view.identity
    credentials = grpc.ssl_channel_credentials(own.ca_pem, caller.key_pem, caller.certificate_pem)
    options = [("grpc.ssl_target_name_override", f"{own.node_id}.smtpmesh"), ("grpc.enable_http_proxy", 0)]
    port = served.address.rpartition(":")[2]
    channel = grpc.secure_channel(f"127.0.0.1:{port}", credentials, options=options)
    return channel, pb_grpc.AdminStub(channel)


TESTS = [
    ("SendVia", pb.SendViaRequest(host="a", recipients=["ann@example.org"])),
    ("SendTestNotice", pb.SendTestNoticeRequest()),
]
CHANGES = [
    ("ChangeQueue", pb.ChangeQueueRequest(action="hold", all=True)),
    ("DrainNode", pb.DrainNodeRequest()),
    ("UndrainNode", pb.UndrainNodeRequest()),
    ("ForgetNode", pb.ForgetNodeRequest(name="relay-c")),
    ("DrainHost", pb.DrainHostRequest(host="a")),
    ("UndrainHost", pb.UndrainHostRequest(host="a")),
    ("Pin", pb.PinRequest(class_id="default", hop="a")),
    ("Reload", pb.ReloadRequest()),
    ("Unpin", pb.UnpinRequest(class_id="default")),
]


def test_over_the_network_a_member_may_look_and_not_order(
    networked: Served, authority: Authority, tmp_path: Path
) -> None:
    channel, asked = stub(networked, tmp_path, "relay-b", authority)
    with channel:
        assert asked.GetOrders(pb.GetOrdersRequest(), timeout=LIMIT_S).node_name == "relay-a"
        asked.GetDrain(pb.GetDrainRequest(), timeout=LIMIT_S)
        for method, request in CHANGES + TESTS:
            with pytest.raises(grpc.RpcError) as caught:
                getattr(asked, method)(request, timeout=LIMIT_S)
            assert caught.value.code() is grpc.StatusCode.PERMISSION_DENIED, method
            assert caught.value.details() == (
                "relay-b may read, but not change anything: admin.operators of this node lists ops"
            )
    assert networked.view.drains == []


def test_over_the_network_an_operator_may_order_and_is_named(
    networked: Served, authority: Authority, tmp_path: Path
) -> None:
    channel, asked = stub(networked, tmp_path, "ops", authority)
    with channel:
        for method, request in CHANGES:
            getattr(asked, method)(request, timeout=LIMIT_S)
        asked.DrainNode(pb.DrainNodeRequest(), timeout=LIMIT_S)
    drain = networked.view.overrides.orders.drain
    assert drain is not None
    assert drain.by == "ops"


def test_an_operator_may_be_named_by_the_id_of_its_key(authority: Authority, tmp_path: Path) -> None:
    caller = make_identity(tmp_path / "x", "whoever", authority)
    folder = tmp_path / "n"
    view = FakeView(folder, make_identity(folder, authority=authority))
    admin = structs.replace(view.settings.admin, operators=(str(caller.node_id),))
    view.settings = structs.replace(view.settings, admin=admin)
    served = Served(view, "0.0.0.0:0")
    try:
        assert call_over_tls(served, caller).name == "relay-a"
        own = view.identity
        credentials = grpc.ssl_channel_credentials(own.ca_pem, caller.key_pem, caller.certificate_pem)
        options = [("grpc.ssl_target_name_override", f"{own.node_id}.smtpmesh"), ("grpc.enable_http_proxy", 0)]
        with grpc.secure_channel(f"127.0.0.1:{served.address.rpartition(':')[2]}", credentials, options) as channel:
            assert pb_grpc.AdminStub(channel).DrainNode(pb.DrainNodeRequest(), timeout=LIMIT_S).changed
    finally:
        served.close()


def test_over_loopback_everybody_may_look_and_nobody_may_order(folder: Path) -> None:
    served = Served(FakeView(folder, make_identity(folder)), "127.0.0.1:0")
    try:
        assert ask(served, "status").exit_code == 0
        result = ask(served, "node", "drain")
        assert result.exit_code == 1
        assert result.stderr.startswith(
            "smtpmesh: changes are not accepted over loopback, where any local user can connect; "
        )
        assert served.view.drains == []
    finally:
        served.close()


def test_an_order_that_cannot_be_kept_says_so(served: Served, folder: Path) -> None:
    (folder / "orders.json").mkdir()
    result = ask(served, "node", "drain")
    assert result.exit_code == 1
    assert "orders.json cannot be written: Is a directory; nothing was changed" in result.stderr
    assert served.view.drains == []


def test_a_node_that_will_not_come_back_is_forgotten(served: Served) -> None:
    result = ask(served, "node", "forget", "relay-b")
    assert (result.exit_code, served.view.forgotten) == (1, [])
    assert result.stderr.startswith("smtpmesh: relay-b is up: stop it first")
    assert show(served, "node", "forget", "relay-c") == "relay-c is removed from the lists of all nodes\n"
    assert served.view.forgotten == ["relay-c"]


def test_without_a_node_there_the_commands_end_with_3() -> None:
    for words in (["node", "drain"], ["node", "drain", "--wait"], ["host", "drain", "a"], ["unpin", "x"]):
        result: Result = CliRunner().invoke(cli, [*words, "--admin", "unix:/nowhere/admin.sock"])
        assert result.exit_code == 3, words


def test_transactions_in_flight_are_counted(served: Served) -> None:
    hop = Hop.parse("host:a")
    served.view.engine.begin(hop, "default", served.view.now())
    assert served.run(_progress(served)).in_flight == 1
    served.view.engine.record(AttemptOutcome(hop, OutcomeKind.ACCEPTED, 0, 0.1), "default", served.view.now())
    assert served.run(_progress(served)).in_flight == 0


# -- reload ------------------------------------------------------------------------------------------------------------


def test_reload_says_what_was_applied_and_what_waits(served: Served) -> None:
    served.view.report = ReloadReport(("limits.hops_max", "route (order)"), ("metrics.listen",), sessions=2)
    assert show(served, "reload").splitlines() == [
        "relay-a: applied 2, needs restart: metrics.listen",
        "  limits.hops_max",
        "  route (order)",
        "2 sessions with clients still use the previous settings",
    ]
    assert served.view.reloads == [("sue", False)]
    answer = json.loads(show(served, "reload", "--json"))
    assert (answer["applied"], answer["needs_restart"]) == (["limits.hops_max", "route (order)"], ["metrics.listen"])


def test_a_dry_run_of_a_reload_does_not_claim_to_end_pauses(served: Served) -> None:
    assert show(served, "reload", "--dry-run") == "relay-a: would apply nothing\n"


def test_reload_that_changes_nothing_says_so_and_a_dry_run_says_would(served: Served) -> None:
    assert show(served, "reload") == "relay-a: no setting has changed; any pauses of hosts that refuse mail are ended\n"
    served.view.report = ReloadReport(("log.level",))
    assert show(served, "reload", "--dry-run") == "relay-a: would apply 1\n  log.level\n"
    assert served.view.reloads == [("sue", False), ("sue", True)]


def test_reload_lists_every_mistake_and_exits_with_78(served: Served) -> None:
    served.view.report = ReloadReport(mistakes=("node.toml: a.b: is required", "node.toml: c.d: unknown key"))
    done = ask(served, "reload")
    assert done.exit_code == 78
    assert done.stderr.splitlines() == [
        "smtpmesh: relay-a keeps its current configuration",
        "smtpmesh: node.toml: a.b: is required",
        "smtpmesh: node.toml: c.d: unknown key",
    ]
    assert json.loads(ask(served, "reload", "--json").stdout)["mistakes"] == list(served.view.report.mistakes)


def test_status_shows_what_the_node_goes_by_and_what_a_reload_left_open(served: Served) -> None:
    assert cells(show(served, "status"), "config")[1] == "in use since 2026-03-01T11:58:00.000Z"
    served.view.reloader.active = replace(
        served.view.reloader.active, restart=("metrics.listen", "node.name"), mistakes=("node.toml: a.b: is required",)
    )
    lines = [line.strip() for line in show(served, "status").splitlines()]
    first = lines.index("needs restart: metrics.listen, node.name")
    assert lines[first + 1 : first + 3] == ["the last reload was refused:", "node.toml: a.b: is required"]


def test_the_list_of_hosts_has_the_states_of_the_routing_table(served):
    refuse(served.view.engine, "a", "default", served.view.now())
    hosts = json.loads(show(served, "host", "list", "--local", "--json"))["hosts"]
    assert {host["hop"].partition(":")[0] for host in hosts} == {"host"}
    shown = " ".join(show(served, "host", "list", "--local").split())
    assert shown.startswith("host state routes last took mail reason a refusing")
