"""Plays one message for each rule and each origin through a way, for `test_rules_and_ways.py`."""

import asyncio
import enum
import functools
from dataclasses import dataclass, field

import pytest
from msgspec.structs import replace

from router.decision import ACCEPTED, PEER
from smtp_edge.config import routes
from smtp_edge.config.settings import RouteSettings, Settings, SinkSettings
from smtp_edge.core.dispatch.schedule.attempts import Attempts
from smtp_edge.core.queue.entry import Claim
from smtp_edge.core.queue.restriction import Restriction
from smtp_edge.core.queue.search.selection import Selection
from smtp_edge.core.queue.sql.export import export_mail, import_mail
from smtp_edge.envelope import Client, Envelope, MailData, Origin, ReceivedMessage, Recipient
from smtp_edge.simulation import HostReply, Mesh
from smtp_edge.sinks.api import Avoid, Expansion, Mail, NextHop, Route, Sink
from tests.unit.smtp_edge.simulation.admin_calls import ask_for


class Way(enum.StrEnum):
    """How a message moves on, or how one is made from another (a `Derivation`)."""

    TRANSFER = "transfer"
    DRAIN = "drain"
    MOVE = "move to a node"
    RESTART = "restart"
    DIVISION = "division"
    TAKEOVER = "takeover"
    TAKEOVER_IN_DATABASE = "takeover in a database"
    IMPORT = "import"
    ALIAS = "alias"
    LIST = "list"
    ANSWER = "answer"
    PASSED_ON = "passed on"
    REPORT = "report"
    FILE = "file"
    """`smtpmesh send` submits a message of the archive again."""


RULES = {
    "policy": ("require_tags", "forbid_tags", "tls_min", "transit"),
    "binding": ("named", "avoid", "provider", "users", "undecided"),
}
"""The rules that each field of `Restriction` carries. A message with the sender `RULE@example.org` has that rule."""
ALL_RULES = [rule for name in Restriction.__struct_fields__ for rule in RULES.get(name, [f"a rule for {name}"])]
ROUTE_NAMES = ("require-tags", "forbid-tags", "tls-min", "office")
LOGINS = {"users": "clinic", "own": "sue"}
ORIGINS = {
    "own": Origin.of_client("own@example.org", "sue", False, ("office",)),
    "stranger": Origin.of_client("stranger@example.org", "", True),
}
TEXT = b"the diagnosis"
UNKNOWN_USER = HostReply("550 5.1.1 no such user", "rcpt", recipient="typo@*")


class Rules(Sink):
    """Names a host for one sender, avoids one for another, and never answers for a third."""

    async def route(self, delivery):
        if delivery.sender == "undecided@example.org":
            await asyncio.Event().wait()
        answers = {"named@example.org": Route((NextHop("host:safe"),)), "avoid@example.org": Avoid(("host:open",))}
        return answers.get(delivery.sender)


class Makes(Sink):
    """Makes mail from the mail to `WAY@lists.example.org`."""

    async def expand(self, message):
        members = (Recipient("ann@example.net"),)
        content = b"".join([chunk async for chunk in message.content()])
        return {
            "alias": Expansion(members),
            "list": Expansion(members, sender="bounces@lists.example.org"),
            "answer": Expansion(also=(Mail("robot@example.org", members, b"Subject: Re\r\n\r\n" + TEXT + b"\r\n"),)),
            "kept": Expansion(also=(Mail("bounces@lists.example.org", members, content, origin=message.origin),)),
        }[message.envelope.recipients[0].address.partition("@")[0]]


def configure(settings: Settings) -> Settings:
    """Give both nodes their hosts, and `a` its rules."""
    safe = {"tags": ("eu",), "tls": "starttls", "recipients_max": 1}
    hosts = tuple(replace(host, **(safe if host.name == "safe" else {"tags": ("us",)})) for host in settings.smart_host)
    settings = replace(settings, smart_host=hosts)
    if settings.node.name != "a":  # it offers its hosts to the routes of `a`, but has none of their conditions
        others = [RouteSettings(("open", "safe"), name, (f"{name}.test",)) for name in ROUTE_NAMES]
        return replace(settings, route=(*others, *settings.route))
    keys = {"require_tags": ("eu",), "forbid_tags": ("us",), "tls_min": "verified", "transit": False}
    own = [
        RouteSettings(
            ("open", "safe"),
            rule.replace("_", "-"),
            senders=(f"{rule}@example.org",),
            **{rule: value},
        )
        for rule, value in keys.items()
    ]
    own.append(RouteSettings(("safe",), "clinic", users=("clinic",)))
    own.append(RouteSettings(("open", "safe"), "office", headers=("X-Office: *",)))
    sinks = (SinkSettings(f"{__name__}:Rules"), SinkSettings(f"{__name__}:Makes", rule="rcpt to=*@lists.example.org"))
    return replace(settings, route=(*own, *settings.route), sink=sinks)


def build_message(name: str, recipients: list[str]) -> ReceivedMessage:
    extra = {"provider": b'X-SMTPAPI: {"send_at": 1}\r\n', "own": b"X-Office: 1\r\n"}
    header = b"Subject: results\r\n" + extra.get(name, b"") + b"\r\n"
    content = header + TEXT + b"\r\n"
    return ReceivedMessage(
        Client("192.0.2.1", 1, user=LOGINS.get(name, "")),
        Envelope(f"{name}@example.org", tuple(map(Recipient, recipients))),
        MailData(len(content), inline=content, header=header),
        stranger=name == "stranger",
    )


@dataclass
class Run:
    """What has become of the mail in the run of one way."""

    arrivals: list[tuple[str, Claim]] = field(default_factory=list)
    """The hosts that have accepted mail, each with that mail."""
    sent_by_b: list[Claim] = field(default_factory=list)
    waiting: list[Claim] = field(default_factory=list)
    """The mail that is in a queue at the end."""
    causes: set[str] = field(default_factory=set)
    stored: list[Claim] = field(default_factory=list)
    """The mail as `a` has stored it."""
    settings: Settings | None = None

    def list_arrivals(self, name: str) -> list[tuple[str, Claim]]:
        return [(host, claim) for host, claim in self.arrivals if is_from(name, claim)]


def is_from(name: str, claim: Claim) -> bool:
    return claim.entry.written_by.sender == f"{name}@example.org"


def call(mesh: Mesh, relay: str, work):
    return mesh._runner.run(mesh.relays[relay].call(work))


def list_waiting(mesh: Mesh, relay: str) -> list[Claim]:
    return list(call(mesh, relay, lambda node: node.store.find(Selection(), 100)).found)


def list_running(mesh: Mesh) -> list[str]:
    return [name for name, relay in mesh.relays.items() if relay.running]


def retry(mesh: Mesh) -> None:
    for name in list_running(mesh):
        ask_for(mesh, "ChangeQueue", relay=name, action="retry", all=True)
    mesh.run(12)


def die(mesh: Mesh) -> None:
    mesh.kill("a")
    assert mesh.run_until(lambda: mesh.relays["b"].node.counters.takeovers > 0, 90)


def move_queue(mesh: Mesh) -> None:
    a, b = mesh.relays["a"], mesh.relays["b"]
    mesh.stop("a")
    mesh.stop("b")
    mesh.run_until(lambda: not list_running(mesh), 60)
    file = a.disk.folder / "export"
    mesh._runner.run(a.use_queue(lambda store: export_mail(store, file, a.wall())))
    mesh._runner.run(b.use_queue(lambda store: import_mail(store, file, b.wall())))
    mesh.restart("b")


def drain(mesh: Mesh) -> None:
    mesh.drain("a")
    for host in ("open", "safe"):
        mesh.block("a", host)


def restart(mesh: Mesh) -> None:
    mesh.kill("a")
    mesh.run(1).restart("a")


def move(mesh: Mesh) -> None:
    mesh.restart("open")  # a node without a working host takes no mail
    ask_for(mesh.run(35), "ChangeQueue", action="move", all=True, to_node="b")


def stay(mesh: Mesh) -> None:
    """Do nothing: the mail has made its way already."""


STEPS = {
    Way.TRANSFER: (["ann@example.net"], stay),
    Way.DRAIN: (["ann@example.net"], drain),
    Way.MOVE: (["ann@example.net"], move),
    Way.RESTART: (["ann@example.net"], restart),
    Way.DIVISION: (["ann@example.net", "bob@example.net"], die),
    Way.TAKEOVER: (["ann@example.net"], die),
    Way.IMPORT: (["ann@example.net"], move_queue),
    Way.ALIAS: (["alias@lists.example.org"], die),
    Way.LIST: (["list@lists.example.org"], die),
    Way.ANSWER: (["answer@lists.example.org"], die),
    Way.PASSED_ON: (["kept@lists.example.org"], die),
    Way.REPORT: (["typo@example.net"], stay),
}
"""For each way that is simulated, the recipients, and what happens while the hosts are down."""


def declare(mesh: Mesh, way: Way) -> None:
    mesh.host("open")
    mesh.host("safe", cost=10)
    mesh.relay("a", exits=[] if way is Way.TRANSFER else ["open", "safe"], tags=["eu"])
    mesh.relay("b", exits=["open", "safe"], tags=["eu"])
    mesh.route("default", via=["open", "safe"])


@functools.cache
def play(way: Way) -> Run:
    """Let `a` accept a message for each rule and each origin, and have them take a way."""
    run = Run()
    recipients, step = STEPS[way]
    copies = {"copies": 2, "copies_takeover": "alone"} if step is die else {}
    with pytest.MonkeyPatch.context() as patch, Mesh(**copies) as mesh:
        observe(patch, mesh, run)
        declare(mesh, way)
        mesh.run(10)
        for host in ("open", "safe"):
            mesh.kill(host)  # a deferral would keep the mail at its host, even without a rule
        mesh.run(70)
        for name in (*ALL_RULES, *ORIGINS):
            message = build_message(name, recipients)
            assert call(mesh, "a", lambda node, message=message: node.acceptor.accept(message)).code == 250
        run.stored = list_waiting(mesh.run(3), "a")
        run.settings = mesh.relays["a"].settings
        step(mesh)
        mesh.run(3)
        for host in ("open", "safe"):  # the forbidden host is at first the only one that works
            mesh.restart(host)
            mesh.answer(host, UNKNOWN_USER)
            retry(mesh.run(35))
        if step is die:
            run.causes = {finding.cause for finding in mesh.health("b")}
            mesh.restart("a")
            retry(mesh.run(12))
        run.waiting = [claim for name in list_running(mesh) for claim in list_waiting(mesh, name)]
    return run


def observe(patch: pytest.MonkeyPatch, mesh: Mesh, run: Run) -> None:
    """Apply `configure`, and record the mail that hosts accept. The audit knows only the simulator's own mail."""
    log = Attempts._log
    store = mesh._topology.configure

    def record(attempts, attempt, *arguments):
        if attempt.result.kind is ACCEPTED and attempt.hop.kind is not PEER:
            run.arrivals.append((attempt.hop.name, attempt.part))
            if attempts._context.node_id == mesh.relays["b"].node_id:
                run.sent_by_b.append(attempt.part)
        log(attempts, attempt, *arguments)

    patch.setattr(Attempts, "_log", record)
    patch.setattr(mesh._topology, "configure", lambda settings: store(configure(settings)))
    patch.setattr(routes, "name_provider", lambda host: "sendgrid" if host.name == "safe" else "")
