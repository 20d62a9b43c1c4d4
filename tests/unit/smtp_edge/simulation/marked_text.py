"""Plays one marked message for each rule through a drawn chain of ways, for `test_marked_text.py`."""

import random
from collections.abc import Callable
from dataclasses import dataclass

import pytest

from router.value import replace
from smtp_edge.config.settings import RouteSettings, Settings, SinkSettings
from smtp_edge.envelope import MailData, ReceivedMessage
from smtp_edge.simulation import Mesh
from tests.unit.smtp_edge.simulation import rules_and_ways as ways
from tests.unit.smtp_edge.simulation.admin_calls import ask_for

RULES = (*(rule for rule in ways.ALL_RULES if rule != "undecided"), "header", "hosts")
"""`header` is a tag that a route with `headers` demands, and `hosts` a route of `a` alone that has only `safe`."""
MAKINGS = {
    "as it is": ["ann@example.net"],
    "alias": ["alias@lists.example.org"],
    "list": ["list@lists.example.org"],
    "passed on": ["kept@lists.example.org"],
    "bounce": ["typo@example.net"],
    "joint bounce": ["typo@example.net", "typo@example.com"],
}
"""The recipients for each way in which mail is made from the message."""
OWN_ROUTES = (
    RouteSettings(("open", "safe"), "files", headers=("X-Files: *",), require_tags=("eu",)),
    RouteSettings(("safe",), "inside", senders=("hosts@example.org",)),
)


def restart(mesh: Mesh) -> None:
    for name in ways.list_running(mesh):
        mesh.kill(name)
        mesh.run(1).restart(name)
        mesh.run(8)


def rename(mesh: Mesh) -> None:
    for name in ways.list_running(mesh):
        relay = mesh.relays[name]
        routes = (replace(route, name=f"{route.name}-2") if route.headers else route for route in relay.settings.route)
        relay.reload(replace(relay.settings, route=tuple(routes)))


def requeue(mesh: Mesh) -> None:
    """Add a sink that gives all mail another sender, and apply it to the mail that waits."""
    rewrite = SinkSettings("rewrite", with_={"masquerade": ["org"]})
    for name in ways.list_running(mesh):
        relay = mesh.relays[name]
        relay.reload(replace(relay.settings, sink=(*relay.settings.sink, rewrite)))
        if queue_ids := [claim.entry.queue_id for claim in ways.list_waiting(mesh.run(1), name)]:
            assert ask_for(mesh, "ChangeQueue", name, action="requeue", selection={"queue_ids": queue_ids}).changed


STAYING: dict[str, Callable[[Mesh], None]] = {"restart": restart, "rename": rename, "requeue": requeue}
LEAVING = {"takeover": ways.die, "import": ways.move_queue, "move": ways.move, "drain": ways.drain}


@dataclass(frozen=True)
class Chain:
    """How mail is made from the message, and what then happens while the hosts are down."""

    making: str
    steps: tuple[str, ...]

    def __str__(self) -> str:
        return ", ".join((self.making, *self.steps))


def draw_chain(seed: int) -> Chain:
    rng = random.Random(seed)
    steps = [*rng.sample(sorted(STAYING), rng.randint(1, 2)), *rng.sample(sorted(LEAVING), rng.choice((0, 1, 1, 1)))]
    rng.shuffle(steps)
    return Chain(rng.choice(sorted(MAKINGS)), tuple(steps))


def name_mark(rule: str) -> bytes:
    return f"[mark of {rule}]".encode()


def build_message(rule: str, recipients: list[str]) -> ReceivedMessage:
    """Build a message with the rule's mark in its subject and its text."""
    message = ways.build_message(rule, recipients)
    header = b"X-Files: 1\r\n" * (rule == "header") + message.data.header.replace(b"results", name_mark(rule))
    content = header + name_mark(rule) + b"\r\n"
    return replace(message, data=MailData(len(content), inline=content, header=header))


def play(chain: Chain) -> tuple[ways.Run, bytes]:
    """Return what has become of the mail, and what the disk of `b` had after the steps."""
    run = ways.Run()
    configure = ways.configure

    def add_routes(settings: Settings) -> Settings:
        settings = configure(settings)
        return replace(settings, route=(*OWN_ROUTES, *settings.route)) if settings.node.name == "a" else settings

    copies = {"copies": 2, "copies_takeover": "alone"} if "takeover" in chain.steps else {}
    with pytest.MonkeyPatch.context() as patch, Mesh(**copies) as mesh:
        patch.setattr(ways, "configure", add_routes)
        ways.observe(patch, mesh, run)
        ways.declare(mesh, ways.Way.RESTART)
        mesh.run(10)
        for host in ("open", "safe"):
            mesh.kill(host)
        mesh.run(70)
        for rule in RULES:
            message = build_message(rule, MAKINGS[chain.making])
            assert ways.call(mesh, "a", lambda node, message=message: node.acceptor.accept(message)).code == 250
        for step in chain.steps:
            (STAYING | LEAVING)[step](mesh.run(3))
        folder = mesh.run(3).relays["b"].disk.folder
        disk = b"".join(path.read_bytes() for path in folder.rglob("*") if path.is_file())
        _deliver(mesh, chain)
        run.waiting = [claim for name in ways.list_running(mesh) for claim in ways.list_waiting(mesh, name)]
    return run, disk


def _deliver(mesh: Mesh, chain: Chain) -> None:
    """Bring back the forbidden host, then the allowed one, and at last the first node."""
    for host in ("open", "safe"):
        mesh.restart(host)
        mesh.answer(host, ways.UNKNOWN_USER)
        ways.retry(mesh.run(35))
    if "drain" in chain.steps:
        mesh.undrain("a")
        for host in ("open", "safe"):
            mesh.unblock("a", host)
    if not mesh.relays["a"].running:
        mesh.restart("a")
    ways.retry(mesh.run(35))
