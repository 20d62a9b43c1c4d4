"""Mail that a node has taken over follows later changes of the rules, unless that node lacks the rules of the first."""

import pytest
from msgspec.structs import replace

from smtp_edge.config.settings import RouteSettings, SinkSettings
from smtp_edge.simulation import Mesh
from smtp_edge.sinks.api import NextHop, Route, Sink, Unreachable
from tests.unit.smtp_edge.simulation.rules_and_ways import die, list_waiting, retry

pytestmark = pytest.mark.slow


class Answers(Sink):
    """Names `host`, defers all mail if that is `closed`, and otherwise has no say."""

    def __init__(self, host: str = "") -> None:
        self._host = host

    async def route(self, delivery):
        if self._host == "closed":
            return Unreachable("closed today", retry_in_s=5)
        return Route((NextHop(f"host:{self._host}"),)) if self._host else None


def sink(host: str = "", name: str = "hours", **keys) -> SinkSettings:
    return SinkSettings(f"{__name__}:Answers", name=name, with_={"host": host}, **keys)


PARTNER = RouteSettings(("main",), "partner", ("partner.example",))


@pytest.fixture
def mesh():
    with Mesh(copies=2, copies_takeover="alone") as mesh:
        mesh.host("main")
        mesh.host("old", cost=10)
        for name in "ab":
            mesh.relay(name, exits=["main", "old"])
        mesh.route("default", via=["main", "old"])
        yield mesh.run(10)


def reload(mesh: Mesh, names: str, *sinks: SinkSettings, routes: tuple[RouteSettings, ...] = ()) -> None:
    for relay in (mesh.relays[name] for name in names):
        relay.reload(replace(relay.settings, sink=sinks, route=(*routes, *relay.settings.route)))
    mesh.run(1)


def take_over_a_message(mesh: Mesh) -> None:
    mesh.send("a", ["ann@example.net"])
    die(mesh.run(3))
    retry(mesh.run(35))  # without a majority, the heir waits before it sends
    assert len(list_waiting(mesh, "b")) == 1


@pytest.mark.parametrize(
    ("sinks", "routes"),
    [
        ((sink(),), (PARTNER,)),
        ((sink(name="other"), sink()), ()),
        ((sink(rule="rcpt to=*@example.net"),), ()),
        ((), ()),
    ],
    ids=["a further route", "a further sink", "another rule", "the sink is removed"],
)
def test_deferred_mail_leaves_after_a_takeover_and_a_change(mesh, sinks, routes):
    reload(mesh, "ab", sink("closed"))
    take_over_a_message(mesh)
    reload(mesh, "b", *sinks, routes=routes)
    retry(mesh)
    assert mesh.delivered == 1


def test_deferred_mail_leaves_from_an_heir_that_had_further_rules_all_along(mesh):
    reload(mesh, "a", sink("closed"), sink(name="unrelated", rule="rcpt to=*@partner.example"))
    reload(mesh, "b", sink(name="other"), sink("closed"), routes=(PARTNER,))
    take_over_a_message(mesh)
    reload(mesh, "b", sink(name="other"), sink())
    retry(mesh)
    assert mesh.delivered == 1


def test_an_heir_without_the_sink_names_it_and_sends_nothing_until_it_has_it(mesh):
    reload(mesh, "a", sink("closed"))
    reload(mesh, "b", sink(name="other"))
    take_over_a_message(mesh)
    (claim,) = list_waiting(mesh, "b")
    assert claim.delivery.wait.reply == "its first node has not named its hosts, and this node lacks sink hours"
    reload(mesh, "b", sink(name="other"), sink())
    retry(mesh)
    assert mesh.delivered == 1


@pytest.mark.parametrize(("named_by_heir", "delivered"), [("old", 1), ("main", 0), ("", 0)])
def test_a_list_of_hosts_follows_the_heirs_sink_only_if_that_has_given_the_same(mesh, named_by_heir, delivered):
    mesh.kill("old")
    mesh.run(70)  # until both know that, `a` would pass the mail to `b`
    reload(mesh, "a", sink("old"))
    reload(mesh, "b", sink(named_by_heir))
    take_over_a_message(mesh)
    reload(mesh, "b", sink("main"))
    retry(mesh)
    assert mesh.delivered == delivered
