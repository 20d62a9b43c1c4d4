"""Simulated relays run route sinks and transport tables."""

from pathlib import Path

import pytest

from smtp_edge.simulation import Mesh, MeshError
from smtp_edge.sinks.api import Avoid, NextHop, Route, Sink

NODE = """
[node]
name = "a"
[[smart_host]]
name = "usual"
host = "usual.example"
[[smart_host]]
name = "store"
host = "store.example"
[[route]]
via = ["usual"]
[[sink]]
use = "transport"
with = { tables = ["%s"], hosts = { "[store]" = "store" } }
"""


class Static(Sink):
    def __init__(self, hop: str = "host:store") -> None:
        self.hop = hop
        self.outcomes: list[tuple[str, str]] = []

    async def route(self, delivery):
        return Route((NextHop(self.hop),))

    async def outcome(self, outcome):
        self.outcomes.append((self.node.hostname, outcome.state))


class Avoiding(Sink):
    async def route(self, delivery):
        return Avoid(("host:usual",))


def declare(mesh: Mesh, relays: str = "a", via: tuple[str, ...] = ("usual",)) -> None:
    mesh.host("usual")
    mesh.host("store")
    mesh.route("default", via=via)
    for name in relays:
        mesh.relay(name, exits=["usual", "store"])


@pytest.mark.slow
def test_a_class_routes_the_mail_of_its_rule_at_its_relays(mesh: Mesh) -> None:
    declare(mesh, "ab")
    mesh.sink(Static, rule="rcpt to=*@example.net", relays=["a"], hop="host:store")
    for name in "ab":
        mesh.send(name, ["ann@example.org", "bob@example.net"])
    mesh.run(2)
    assert [mesh.taken(name, host) for name in "ab" for host in ("usual", "store")] == [1, 1, 1, 0]


@pytest.mark.slow
def test_an_object_serves_all_relays(mesh: Mesh) -> None:
    declare(mesh, "ab")
    mesh.sink(sink := Static())
    mesh.send("a", "ann@example.org")
    mesh.send("b", "ann@example.org", at=1)
    assert mesh.run(3).shares()["store"] == 1
    assert sink.outcomes == [("a.test", "relayed"), ("b.test", "relayed")]


@pytest.mark.slow
@pytest.mark.parametrize(("kind", "key"), [("hash", "%s"), ("regexp", "/%s/")])
def test_the_table_of_a_file_routes_bounces_and_discards(mesh: Mesh, tmp_path: Path, kind: str, key: str) -> None:
    entries = {"example.net": "smtp:[store]", "gone.example": "error:gone", "void.example": "discard:"}
    (tmp_path / "table").write_text("".join(f"{key % domain} {value}\n" for domain, value in entries.items()))
    (tmp_path / "node.toml").write_text(NODE % f"{kind}:{tmp_path}/table")
    mesh.node(tmp_path / "node.toml")
    for domain in entries:
        mesh.send("a", f"ann@{domain}")
    mesh.play_faults(1, 3, only=[])
    assert (mesh.taken("a", "store"), mesh.delivered, mesh.bounced, mesh.lost) == (1, 1, 1, 0)


@pytest.mark.parametrize(("table", "reason"), [("pgsql:/missing.cf", "needs a server"), ("hash:/missing", "/missing")])
def test_a_table_of_a_file_that_cannot_be_asked_is_left_out(
    mesh: Mesh, tmp_path: Path, table: str, reason: str
) -> None:
    (tmp_path / "node.toml").write_text(NODE % table)
    with pytest.warns(UserWarning, match=f"transport .*{reason}"):
        mesh.node(tmp_path / "node.toml")


@pytest.mark.slow
@pytest.mark.parametrize("sink", [Static, Avoiding])
def test_mail_that_a_sink_keeps_from_an_idle_host_is_not_stranded(mesh: Mesh, sink: type[Sink]) -> None:
    declare(mesh, via=("usual", "store"))
    mesh.sink(sink)
    mesh.drain("store", at=0)
    mesh.send("a", "ann@example.org", at=1)
    mesh.undrain("store", at=25)
    assert mesh.play_faults(1, 26, only=[]).delivered == 1


@pytest.mark.parametrize(
    ("use", "arguments", "reason"),
    [
        ("ratelimit", {}, "does not route"),
        ("transport", {"tables": "unionmap:{pgsql:/missing.cf}"}, "pgsql table needs a server"),
        ("transport", {}, "tables or sender_tables is required"),
        (Static(), {"hop": "host:usual"}, "give its class"),
        (Static, {"rule": "colour=red"}, "colour"),
        (Static, {"relays": ["x"]}, "there are: a"),
        (Static, {"hop": "mx:example.org"}, "declare the MX hosts"),
    ],
)
def test_a_sink_that_cannot_run_is_an_error(mesh: Mesh, use, arguments: dict, reason: str) -> None:
    declare(mesh)
    mesh.send("a", "ann@example.org")
    with pytest.raises(MeshError, match=reason):  # noqa: PT012
        mesh.sink(use, **arguments)
        mesh.run(1)
