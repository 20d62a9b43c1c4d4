"""The simulated clusters whose routing `bench decisions` records.

Together they should reach every branch of the router and the scheduler. They use only the public names of the
simulator, so that they also run on the source of another commit. Each function declares a mesh and its faults, and
returns it before it has run.
"""

import asyncio
import itertools
import random
from collections.abc import Callable
from functools import partial

from smtp_edge.config.settings import QueueSettings
from smtp_edge.simulation import HostReply, Mesh
from smtp_edge.sinks.api import NextHop, Route, Sink, Unreachable
from smtp_edge.sinks.engine.mesh_router import MeshRouter
from tests.bench.lab.layouts import draw_layout
from tests.bench.lab.meshes import domain_of

QUICK_RETRIES = QueueSettings(copies=1, connect_timeout_s=1.0, retry_first_s=3.0, retry_max_s=6.0)
DURATION_S = 45.0
"""A cluster runs for this long, unless `LONGER_S` has it. Its mail and its faults end earlier."""
LONGER_S = {"harmful": 180.0, "quiet": 990.0, **dict.fromkeys(("hang_dot", "hang_rcpt", "hang_alone"), 135.0)}


def open_mesh(**keys) -> Mesh:
    return Mesh(sample_s=0, **{"queue": QUICK_RETRIES, **keys})


def tiers() -> Mesh:
    """Three tiers, a backup and shares, of which most are reached only through other relays."""
    mesh = open_mesh()
    mesh.host("cheap", 6, reply_delay_s=0.1)
    mesh.host("slow", 30, reply_delay_s=1.5, cost=1, connections_max=8)
    mesh.host("warm", 10, cost=5, share=0.1)
    mesh.host("spare", 20, backup=True)
    mesh.route("urgent", ["urgent.test"], priority="high")
    mesh.route("bulk", ["bulk.test"], priority="low", overflow_after_s=10)
    mesh.route("default")
    mesh.relay("a", ["cheap", "spare"])
    mesh.relay("b", ["slow", "cheap"])
    mesh.relay("c", ["warm"])
    mesh.relay("d")
    mesh.load("a", 3, until=35)
    mesh.load("a", 60, since=5, until=8)
    mesh.load("d", 40, since=6, until=9, domain="bulk.test")
    mesh.load("d", 1, until=35, domain="urgent.test")
    mesh.silence("cheap", at=18)
    for name in ("slow", "warm"):
        mesh.kill(name, at=24)
    for name in ("cheap", "slow", "warm"):
        mesh.restart(name, at=30)
    return mesh


def limits() -> Mesh:
    """Configured and hidden rates, a quota that runs out, and a hidden limit on connections."""
    mesh = open_mesh()
    mesh.host("paced", limits=["4/second"])
    mesh.host("quota", limits=["60/day"])
    mesh.host("hidden", hidden_limits=["4/second"], reply_delay_s=0.05)
    mesh.host("address", hidden_address_limits=["2/second"])
    mesh.host("narrow", hidden_connections_max=2, reply_delay_s=0.5)
    hosts = ("paced", "quota", "hidden", "address", "narrow")
    for host in hosts:
        mesh.route(host, [f"{host}.test"], [host])
    mesh.route("default", via=["quota", "paced"])
    for name in "abc":
        mesh.relay(name, hosts)
    for host in (*hosts, "other"):
        mesh.load("a", 15, until=4, domain=f"{host}.test")
        mesh.load("b", 1, until=25, domain=f"{host}.test")
    mesh.kill("c", at=12)
    mesh.restart("c", at=28)
    return mesh


def refusals(reply: str, stage: str, *, sender: str = "*", alone: bool = False) -> Mesh:
    """A host gives one reply for a while. Unless the host is `alone`, another one accepts all mail."""
    mesh = open_mesh()
    mesh.host("first", reply_delay_s=0.05)
    mesh.host("second", reply_delay_s=0.05)
    mesh.host("spare", backup=True)
    mesh.route("default", via=["first"] if alone else ["first", "second", "spare"])
    mesh.relay("a", ["first"])
    mesh.relay("b", ["first", "second", "spare"])
    mesh.load("a", 0.6, until=28, sender="ann@client.test")
    mesh.load("a", 0.4, until=28)
    mesh.load("a", 0.2, until=28, stranger=True)
    mesh.load("b", 0.6, until=28, sender="ann@client.test")
    mesh.answer("first", HostReply(reply, stage, sender=sender), at=3)
    mesh.answer("first", at=22)
    return mesh


def direct() -> Mesh:
    """MX hosts that throttle, block one relay, fail and are slow, with and without a fallback host."""
    mesh = open_mesh()
    mesh.host("fallback", 10)
    mesh.mx("large", ["*.large.test"], hidden_connections_max=3, reply_delay_s=0.4)
    mesh.mx("paced", ["*.paced.test"], replies=[HostReply("451 4.7.1 Too many messages", "mail", beyond_per_minute=20)])
    mesh.mx("strict", ["*.strict.test", "*.covered.test"], blocks=["a"])
    mesh.mx("frail", ["frail.test", "frail.covered.test"], reply_delay_s=2)
    mesh.route("covered", ["*.covered.test"], ["mx", "fallback"])
    mesh.route("default", via=["mx"])
    for name in "abc":
        mesh.relay(name, ["fallback"])
    for domain in ("large", "paced", "strict", "covered", "other"):
        mesh.load("a", 3, until=15, domain=f"{domain}.test", domains=6)
    mesh.load("a", 60, until=2, domain="frail.test")
    mesh.load("b", 1, until=30, domain="frail.test")
    mesh.kill("frail", at=14)
    mesh.restart("frail", at=22)
    mesh.blocklist("strict", at=25)
    mesh.drain("a", at=30)
    return mesh


def chain() -> Mesh:
    """Relays in a ring with lossy and narrow links, so that mail takes detours and steps back."""
    mesh = open_mesh()
    mesh.host("east", 12)
    mesh.host("west", 8, error_rate=0.3)
    names = "abcde"
    for name in names:
        mesh.relay(name, {"c": ["east"], "d": ["west", "east"]}.get(name, []))
    for here, there in itertools.permutations(names, 2):
        if (names.index(here) - names.index(there)) % len(names) not in (1, len(names) - 1):
            mesh.apart(here, there)
    mesh.way("a", "b", capacity_mps=4, latency_s=0.03)
    mesh.way("e", "d", loss=0.3, lost_replies=0.1)
    mesh.way("d", "east", loss=0.6)
    mesh.load("a", 10, until=30)
    mesh.block("b", "c", at=8)
    mesh.silence("east", at=16)
    mesh.heal(at=20)
    mesh.restart("east", at=24)
    return mesh


def orders() -> Mesh:
    """An operator pins and drains, a host flaps, and another swallows mail until its canaries set it aside."""
    mesh = open_mesh()
    mesh.host("first", 10, greylist_s=4)
    mesh.host("second", 10, tags=["eu"], size_bytes_max=3000)
    mesh.host("third", 10, cost=3)
    mesh.route("eu", ["eu.test"], require_tags=["eu"])
    mesh.route("default")
    mesh.canary(interval_s=2, timeout_s=2)
    mesh.relay("a", ["first", "third"], tags=["eu"])
    mesh.relay("b", ["second", "third"], tags=["eu"])
    mesh.relay("c", ["first"])
    mesh.load("a", 4, until=32)
    mesh.load("a", 1, until=32, size_bytes=5000)
    mesh.load("c", 1, until=32, domain="eu.test")
    mesh.pin("a", "default", "b", for_s=4, at=2)
    mesh.pin("b", "default", "third", for_s=8, at=3)
    for at in range(6, 22, 4):
        mesh.kill("third", at=at)
        mesh.restart("third", at=at + 1)
    mesh.drain("second", at=12)
    mesh.undrain("second", at=16)
    mesh.swallow("first", at=15)
    mesh.drain("a", at=26)
    mesh.undrain("a", at=31)
    return mesh


class HesitantSink(Sink):
    """A route sink that answers at once, soon or late, and in each of the ways that the API allows."""

    def __init__(self, engine, now, rng: random.Random) -> None:
        self._router = MeshRouter(engine, now)
        self._rng = rng

    async def route(self, delivery):
        if delay_s := self._rng.choice((0, 0, 0, 0.01, 0.2)):
            await asyncio.sleep(delay_s)
        if (draw := self._rng.random()) < 0.02:
            return Unreachable("not now", retry_in_s=2)
        if draw < 0.1:
            return Route((NextHop("host:nowhere"), NextHop("host:first")))
        return await self._router.route(delivery)


def route_sink() -> Mesh:
    """A route sink is asked before the router, while hosts are busy and fail."""
    mesh = open_mesh(strategy=HesitantSink)
    mesh.host("first", 8, connections_max=2)
    mesh.host("second", 8, connections_max=2)
    mesh.route("urgent", ["urgent.test"], priority="high")
    mesh.route("default")
    mesh.relay("a", ["first"])
    mesh.relay("b", ["first", "second"])
    mesh.load("a", 20, until=8)
    mesh.load("a", 2, until=30, domain="urgent.test")
    mesh.kill("first", at=12)
    mesh.restart("first", at=22)
    return mesh


def many_routes() -> Mesh:
    """More queues wait for one host than the scheduler serves in one turn, and memory is short."""
    mesh = open_mesh(
        queue=QueueSettings(copies=1, active_max=120, connect_timeout_s=1.0, retry_first_s=3.0, retry_max_s=6.0)
    )
    mesh.host("only", 15, connections_max=2, replies=[HostReply(450, recipient="*@r1.test", status="4.2.1")])
    for number in range(30):
        mesh.route(f"r{number}", [f"r{number}.test"], priority=("high", "normal", "low")[number % 3])
        mesh.load("a", 2, until=6, domain=f"r{number}.test")
    mesh.relay("a", ["only"])
    mesh.kill("only", at=12)
    mesh.restart("only", at=22)
    return mesh


def overload(seed: int, route_count: int) -> Mesh:
    """A cluster of `bench optimum` gets more mail than it can deliver, while one of its hosts is slow and then dead."""
    layout = draw_layout(seed, route_count, tiers=True)
    mesh = open_mesh(seed=seed)
    layout.declare(mesh)
    for relay, route in itertools.product(list(layout.sites)[:2], layout.routes):
        mesh.load(relay, 12 / route_count, domain=domain_of(route), until=14)
    mesh.degrade("h0", speed=0.1, error_rate=0, at=6)
    mesh.kill("h0", at=16)
    mesh.restart("h0", at=22)
    mesh.degrade("h0", speed=1, error_rate=0, at=22)
    return mesh


def open_pair(*, alone: bool = False) -> Mesh:
    """Return two relays with the host `first`, and a costlier one that the route uses unless `first` is `alone`."""
    mesh = open_mesh()
    mesh.host("first", reply_delay_s=0.05)
    mesh.host("second", reply_delay_s=0.05, cost=1)
    mesh.route("default", via=["first"] if alone else ["first", "second"])
    for name in "ab":
        mesh.relay(name, ["first", "second"])
    return mesh


def hang(stage: str, *, alone: bool = False) -> Mesh:
    """A host leaves all mail unanswered, returns, and then answers late."""
    mesh = open_pair(alone=alone)
    mesh.load("a", 0.7, until=120, domains=5)
    mesh.load("b", 0.3, until=120, domains=5)
    mesh.hang("first", stage, since=8, until=55)
    mesh.hang("first", stage, since=62, until=105, delay_s=15)
    return mesh


def silent_domain() -> Mesh:
    """The only host leaves the mail for one domain unanswered."""
    mesh = open_pair(alone=True)
    mesh.load("a", 1, until=40)
    mesh.load("a", 0.5, until=30, domain="dead.test")
    mesh.hang("first", "rcpt", recipient="*@dead.test", since=5, until=35)
    return mesh


def refused_domain(starts: tuple[float, ...] = (0,)) -> Mesh:
    """A host refuses one domain. Mail comes for half a minute from each of the `starts`."""
    mesh = open_pair()
    for since, domain in itertools.product(starts, ("usual.test", "refused.test")):
        mesh.load("a", 1, since=since, until=since + 30, domain=domain)
    mesh.answer("first", HostReply("550 5.7.1 Relaying denied", "rcpt", recipient="*@refused.test"), at=3)
    return mesh


def quiet() -> Mesh:
    """No mail comes for a quarter of an hour, in which a hang ends and a refused domain stays refused."""
    mesh = refused_domain(starts=(0, 930))
    mesh.hang("first", "dot", since=20, until=200)
    return mesh


def block() -> Mesh:
    """A host accepts the mail for a domain, and later reports that it is blocked there."""
    mesh = open_pair()
    mesh.feedback()
    for number in range(120):
        mesh.send("ab"[number % 2], [f"user{number}@big.test"], at=number / 3, sender="app@client.test")
    mesh.bounce_later("first", "550 5.7.1 192.0.2.10 is on a blocklist", recipient="*@big.test", at=0)
    return mesh


def harmful() -> Mesh:
    """A host hangs a part of its mail, and so yields to the costlier one."""
    mesh = open_pair()
    for name in "ab":
        mesh.load(name, 0.8, until=160, domains=20)
    mesh.hang("first", "rcpt", share=0.25, since=5, until=130)
    return mesh


def many_recipients() -> Mesh:
    """Large messages and single ones share a rate and a quota of recipients."""
    mesh = open_mesh()
    mesh.host("only", limits=["14 recipients/second", "450 recipients/day"], reply_delay_s=0.05)
    for name in "ab":
        mesh.relay(name, ["only"])
        mesh.send(name, [f"{name}{number}@readers.test" for number in range(250)], at=3, sender="news@client.test")
    mesh.load("a", 1, until=35)
    return mesh


REPLIES = {
    "account": partial(refusals, "554 5.7.1 Sending paused for this account", "data"),
    "account_alone": partial(refusals, "554 5.7.1 Sending paused for this account", "mail", alone=True),
    "address": partial(refusals, "550 5.7.1 192.0.2.10 is on a blocklist", "rcpt"),
    "content": partial(refusals, "550 5.7.1 A virus was found", "dot"),
    "greeting": partial(refusals, "554 5.3.2 Not accepting mail", "greeting"),
    "host": partial(refusals, "451 4.3.0 Local error", "dot"),
    "host_alone": partial(refusals, "451 4.3.0 Local error", "dot", alone=True),
    "mailbox": partial(refusals, "452 4.2.2 Mailbox full", "rcpt"),
    "sender": partial(refusals, "550 5.7.1 The From address is not verified", "mail", sender="ann@*"),
    "size": partial(refusals, "552 5.3.4 Too large", "dot"),
    "spam": partial(refusals, "554 5.7.1 Access denied", "dot", sender="ann@*"),
    "unknown_dot": partial(refusals, "554 5.7.1 Access denied", "dot"),
    "unknown_rcpt": partial(refusals, "554 5.7.1 Access denied", "rcpt"),
    "unknown_4yz": partial(refusals, "451 4.7.1 Not now", "mail"),
}
CLUSTERS: dict[str, Callable[[], Mesh]] = {
    **{build.__name__: build for build in (tiers, limits, direct, chain, orders, route_sink, many_routes)},
    **{build.__name__: build for build in (silent_domain, refused_domain, quiet, block, harmful, many_recipients)},
    **{f"hang_{stage}": partial(hang, stage) for stage in ("rcpt", "dot")},
    "hang_alone": partial(hang, "dot", alone=True),
    **{f"refusal_{name}": build for name, build in REPLIES.items()},
    **{f"overload_{seed}": partial(overload, seed, 1 + seed % 3) for seed in range(1, 7)},
}
