"""Small clusters in each of which one of the router's rules matters. `bench rules` runs them with and without it.

A scenario declares its cluster, its mail and its faults, and returns the `Span` of the mail that is measured.
"""

import itertools
from typing import NamedTuple

from smtp_edge.reply import Reply
from smtp_edge.simulation import HostReply, Mesh
from smtp_edge.simulation.smtp.server import EnvelopeReplies


class Span(NamedTuple):
    """The times between which the measured mail is submitted. No mail comes later."""

    since: float
    until: float


def burst(mesh: Mesh, relay: str, count: int, *, at: float = 0.0, domain: str = "example.org") -> None:
    """Submit messages within half a second."""
    mesh.load(relay, 2 * count, since=at, until=at + 0.5, domain=domain, even=True)


def link_only(mesh: Mesh, relays: str, links: str) -> None:
    """Let mail pass only between some pairs of relays with one-letter names, such as `ab bc`."""
    for here, there in itertools.permutations(relays, 2):
        if here + there not in links.split() and there + here not in links.split():
            mesh.apart(here, there)


# -- the exits of one relay --------------------------------------------------------------------------------------------


def unequal_hosts(mesh: Mesh) -> Span:
    """One of two hosts is far away."""
    mesh.host("near")
    mesh.host("far")
    mesh.relay("a", ["near", "far"])
    mesh.way("a", "far", latency_s=0.2)
    mesh.load("a", 10, until=40)
    return Span(5, 40)


def host_recovers(mesh: Mesh) -> Span:
    """The nearer of two hosts is very slow for a while."""
    mesh.host("near", 50)
    mesh.host("far")
    mesh.relay("a", ["near", "far"])
    mesh.way("a", "far", latency_s=0.05)
    mesh.load("a", 5, until=90)
    mesh.degrade("near", speed=0.01, error_rate=0, at=5)
    mesh.degrade("near", speed=1, error_rate=0, at=15)
    return Span(40, 90)


def lossy_host(mesh: Mesh) -> Span:
    """Connections to one of two hosts break before the final dot."""
    for name in ("good", "lossy"):
        mesh.host(name, reply_delay_s=0.05)
    mesh.relay("a", ["good", "lossy"])
    mesh.way("a", "lossy", loss=0.3)
    mesh.load("a", 10, until=40)
    return Span(5, 40)


def lossy_only_host(mesh: Mesh) -> Span:
    """A burst goes to a single host, to which four connections in ten break."""
    mesh.host("lossy", reply_delay_s=0.1)
    mesh.relay("a", ["lossy"])
    mesh.way("a", "lossy", loss=0.4)
    mesh.load("a", 20, until=30)
    return Span(0, 30)


def sparse_mail(mesh: Mesh) -> Span:
    """Two messages come in a minute, and one of two hosts is slow."""
    mesh.host("quick", 20)
    mesh.host("slow", 0.5)
    mesh.relay("a", ["quick", "slow"])
    mesh.load("a", 0.03, until=1500)
    return Span(200, 1500)


def silent_cheap_host(mesh: Mesh) -> Span:
    """The cheaper of two hosts stops answering for 20 s."""
    mesh.host("cheap", reply_delay_s=0.5)
    mesh.host("dear", reply_delay_s=0.1, cost=10)
    mesh.relay("a", ["cheap", "dear"])
    mesh.load("a", 10, until=30)
    mesh.silence("cheap", at=5)
    mesh.restart("cheap", at=25)
    return Span(5, 30)


def host_hangs_after_dot(mesh: Mesh, stage: str = "dot", relays: str = "a") -> Span:
    """A host with a backup answers probes, but no final dot, for a minute."""
    mesh.host("main", reply_delay_s=0.1)
    mesh.host("backup", reply_delay_s=0.1, cost=100)
    for name in relays:
        mesh.relay(name, ["main", "backup"])
        mesh.send(name, "ann@example.org", at=1)
        mesh.load(name, 1 / len(relays), until=70)
    mesh.hang("main", stage, keeps=stage != "dot", since=10, until=70)
    return Span(10, 70)


def only_host_hangs_for_good(mesh: Mesh, stage: str = "dot", connections_max: int = 100) -> Span:
    """The only host hangs for 40 s, and never answers those sessions."""
    mesh.host("only", reply_delay_s=0.1, connections_max=connections_max)
    mesh.relay("a", ["only"])
    mesh.load("a", 0.5, until=60)
    mesh.hang("only", stage, keeps=stage != "dot", delay_s=1e6, since=10, until=50)
    return Span(10, 60)


def hang_for_many_domains(mesh: Mesh) -> Span:
    """The only host hangs for 40 s. Each message is for another domain, so no rule for one domain applies."""
    mesh.host("only", reply_delay_s=0.1, connections_max=100)
    mesh.relay("a", ["only"])
    for at in range(0, 60, 2):
        mesh.send("a", [f"ann@domain{at}.test"], at=at)
    mesh.hang("only", "dot", keeps=False, delay_s=1e6, since=10, until=50)
    return Span(10, 60)


def dead_sessions_fill_host(mesh: Mesh) -> Span:
    """The only host allows three connections, and they die at RCPT."""
    return only_host_hangs_for_good(mesh, "rcpt", 3)


def domain_hangs_at_small_host(mesh: Mesh) -> Span:
    """The only host allows three connections, and leaves a burst for one domain unanswered."""
    mesh.host("only", reply_delay_s=0.05, connections_max=3)
    mesh.relay("a", ["only"])
    mesh.hang("only", "rcpt", recipient="*@dead.test", delay_s=1e6, until=80)
    burst(mesh, "a", 20, at=5, domain="dead.test")
    mesh.load("a", 0.5, until=80)
    return Span(20, 80)


def host_hangs_at_rcpt(mesh: Mesh) -> Span:
    """A host with a backup answers probes, but no RCPT, for a minute."""
    return host_hangs_after_dot(mesh, "rcpt")


def shared_host_hangs(mesh: Mesh) -> Span:
    """The host of six relays answers no final dot for a minute."""
    return host_hangs_after_dot(mesh, relays="abcdef")


def burst_queues_in_host(mesh: Mesh) -> Span:
    """A host with a backup answers single messages at once, but only one in two seconds of a burst."""
    mesh.host("main", 20)
    mesh.host("backup", cost=100)
    mesh.relay("a", ["main", "backup"])
    mesh.load("a", 2, until=5)
    mesh.degrade("main", speed=0.025, error_rate=0, at=6)
    mesh.load("a", 150, since=7, until=7.1)
    return Span(7, 8)


def all_hosts_slow_down(mesh: Mesh) -> Span:
    """Both hosts of two relays begin to take 15 s for each message, side by side."""
    for name in ("first", "second"):
        mesh.host(name, reply_delay_s=0.05, reply_spread=0.05)
        mesh.delay_replies(name, 15, at=10)
    for name in "ab":
        mesh.relay(name, ["first", "second"])
        mesh.load(name, 0.5, until=100)
    return Span(10, 100)


def all_hosts_are_slow(mesh: Mesh) -> Span:
    """Both hosts of two relays always take 15 s for each message, side by side."""
    for name in ("first", "second"):
        mesh.host(name, reply_delay_s=15, reply_spread=0.05)
    for name in "ab":
        mesh.relay(name, ["first", "second"])
        mesh.load(name, 0.5, until=150)
    return Span(75, 150)


def flapping_host(mesh: Mesh) -> Span:
    """One of two hosts dies every three seconds."""
    for name in ("good", "flapping"):
        mesh.host(name, reply_delay_s=0.5)
    mesh.relay("a", ["good", "flapping"])
    mesh.load("a", 20, until=45)
    for at in range(3, 45, 3):
        mesh.kill("flapping", at=at)
        mesh.restart("flapping", at=at + 0.2)
    return Span(0, 45)


def only_host_flaps(mesh: Mesh) -> Span:
    """The only host dies every three seconds, so no score can steer mail away from it."""
    mesh.host("only", reply_delay_s=0.5)
    mesh.relay("a", ["only"])
    mesh.load("a", 10, until=45)
    for at in range(3, 45, 3):
        mesh.kill("only", at=at)
        mesh.restart("only", at=at + 0.2)
    return Span(0, 45)


def poison_message(mesh: Mesh) -> Span:
    """The only host closes the connection whenever it gets one particular recipient."""
    mesh.host("only", reply_delay_s=0.05, replies=[HostReply("421 4.0.0 Bye", recipient="bad@*")])
    mesh.relay("a", ["only"])
    for at in range(1, 60, 10):
        mesh.send("a", ["bad@example.org"], at=at)
    mesh.load("a", 0.5, until=60)
    return Span(0, 60)


def many_dead_hosts(mesh: Mesh) -> Span:
    """Fifty hosts are dead."""
    names = [f"h{number}" for number in range(51)]
    for name in names:
        mesh.host(name)
    mesh.relay("a", names)
    for name in names[1:]:
        mesh.kill(name, at=1)
    mesh.load("a", 5, until=90)
    return Span(0, 90)


# -- windows -----------------------------------------------------------------------------------------------------------


def slow_replies(mesh: Mesh) -> Span:
    """A burst goes to a host that takes any number of messages at once, but answers after a varying second."""
    mesh.host("only", reply_delay_s=1, reply_spread=0.7)
    mesh.relay("a", ["only"])
    burst(mesh, "a", 500)
    return Span(0, 1)


def urgent_behind_burst(mesh: Mesh) -> Span:
    """Urgent mail comes while a burst waits for a host that takes five messages a second."""
    mesh.host("only", 5)
    mesh.route("urgent", ["urgent.test"], priority="high")
    mesh.route("default")
    mesh.relay("a", ["only"])
    burst(mesh, "a", 200)
    mesh.load("a", 0.5, since=5, until=35, domain="urgent.test")
    return Span(5, 35)


def host_moves_away(mesh: Mesh) -> Span:
    """The replies of a host take ten times as long from one moment on, although it has no queue."""
    mesh.host("only", reply_delay_s=0.05)
    mesh.relay("a", ["only"])
    mesh.load("a", 20, until=70)
    mesh.run(5)._topology.hosts["only"].reply_delay_s = 0.5
    return Span(5, 70)


def second_batch(mesh: Mesh) -> Span:
    """A second batch goes to a host that answers after two seconds, from a relay that has not sent the first."""
    mesh.host("only", reply_delay_s=2)
    for name in "ab":
        mesh.relay(name, ["only"], transit=False)
    burst(mesh, "a", 300)
    burst(mesh, "b", 50, at=70)
    return Span(70, 71)


# -- tiers and shares --------------------------------------------------------------------------------------------------


def three_tiers(mesh: Mesh) -> Span:
    """A burst comes to a relay with three tiers, and may wait for 10 s."""
    for cost, name in enumerate(("cheap", "middle", "dear")):
        mesh.host(name, 10, cost=1 + 4 * cost)
    mesh.route("default", overflow_after_s=10)
    mesh.relay("a", ["cheap", "middle", "dear"])
    burst(mesh, "a", 280)
    return Span(0, 1)


def tiers_behind_peer(mesh: Mesh) -> Span:
    """A burst comes to a relay whose peer has a cheap host and an expensive one."""
    mesh.host("cheap", 5, cost=1)
    mesh.host("dear", 30, cost=10)
    mesh.relay("a")
    mesh.relay("b", ["cheap", "dear"])
    burst(mesh, "a", 300)
    return Span(0, 1)


def slow_cheap_tier(mesh: Mesh) -> Span:
    """The cheap host of a cluster answers after three seconds."""
    mesh.host("cheap", reply_delay_s=3, cost=1)
    mesh.host("dear", cost=10)
    mesh.relay("a", ["cheap", "dear"])
    mesh.relay("b", ["cheap"])
    mesh.load("a", 10, until=40)
    return Span(0, 40)


def slow_host_of_workers(mesh: Mesh) -> Span:
    """Eight workers share a cheap host that takes one message a second, and get a burst."""
    mesh.host("cheap", 1, reply_delay_s=0.2, reply_spread=0.25)
    mesh.host("dear", 12, reply_delay_s=0.1, reply_spread=0.25, cost=10)
    mesh.relay("a", ["cheap", "dear"], workers=8)
    burst(mesh, "a", 390)
    return Span(0, 1)


def restart_with_backlog(mesh: Mesh) -> Span:
    """A relay with a backup host restarts, while the main host of its peer works."""
    mesh.host("main", 2, cost=1)
    mesh.host("spare", backup=True)
    mesh.relay("a", ["spare"])
    mesh.relay("b", ["main"])
    burst(mesh, "a", 30)
    mesh.kill("a", at=2)
    mesh.restart("a", at=3)
    return Span(0, 4)


def drain_with_cheap_host(mesh: Mesh) -> Span:
    """A relay is drained whose slow host is cheaper than that of its peer."""
    mesh.host("cheap", 2, cost=1)
    mesh.host("dear", cost=10)
    mesh.route("default", overflow_after_s=600)
    mesh.relay("a", ["cheap"])
    mesh.relay("b", ["dear"])
    burst(mesh, "a", 100)
    mesh.drain("a", at=2)
    return Span(0, 2)


def slow_host_with_share(mesh: Mesh) -> Span:
    """A host is promised more mail than it can take."""
    mesh.host("main", cost=1)
    mesh.host("warm", 1, cost=10, share=0.3)
    mesh.relay("a", ["main", "warm"])
    mesh.load("a", 10, until=40)
    return Span(0, 40)


# -- routes that compete for hosts -------------------------------------------------------------------------------------


def _declare_competing_routes(mesh: Mesh) -> None:
    mesh.host("shared", 10, connections_max=4)
    mesh.host("own", 10, connections_max=4)
    mesh.route("narrow", ["narrow.test"], ["shared"])
    mesh.route("wide", ["wide.test"], ["shared", "own"])


def competing_routes(mesh: Mesh) -> Span:
    """Two routes get a burst, and one of them can use only one of the other's two hosts."""
    _declare_competing_routes(mesh)
    mesh.relay("a", ["shared", "own"])
    for route in ("narrow", "wide"):
        burst(mesh, "a", 200, domain=f"{route}.test")
    return Span(0, 1)


def competing_relays(mesh: Mesh) -> Span:
    """Routes with one, two and three of the same hosts get a burst each, at different relays."""
    for name in "xyz":
        mesh.host(name, 10, reply_delay_s=0.1)
    for relay, route in (("a", "x"), ("b", "xy"), ("c", "xyz")):
        mesh.route(route, [f"{route}.test"], list(route))
        mesh.relay(relay, list("xyz"))
        burst(mesh, relay, 100, domain=f"{route}.test")
    return Span(0, 1)


def steady_narrow_route(mesh: Mesh) -> Span:
    """The route with one host has steady mail while the other one has a burst."""
    mesh.host("shared", 5)
    mesh.host("own", 5)
    mesh.route("narrow", ["narrow.test"], ["shared"])
    mesh.route("wide", ["wide.test"], ["shared", "own"])
    mesh.relay("a", ["shared", "own"])
    burst(mesh, "a", 250, domain="wide.test")
    mesh.load("a", 2, since=5, until=25, domain="narrow.test")
    return Span(5, 25)


def small_wide_route(mesh: Mesh) -> Span:
    """A route has little mail and a very slow second host, while its competitor has a burst."""
    mesh.host("shared", 20)
    mesh.host("own", 0.2)
    mesh.route("narrow", ["narrow.test"], ["shared"])
    mesh.route("wide", ["wide.test"], ["shared", "own"])
    mesh.relay("a", ["shared", "own"])
    burst(mesh, "a", 600, domain="narrow.test")
    mesh.load("a", 1, since=2, until=25, domain="wide.test")
    return Span(2, 25)


# -- paths through other relays ----------------------------------------------------------------------------------------


def lossy_own_link(mesh: Mesh) -> Span:
    """Most of a relay's connections to a host break, but those of its peer do not."""
    mesh.host("only", reply_delay_s=0.05)
    mesh.relay("a", ["only"])
    mesh.relay("b", ["only"])
    mesh.way("a", "only", loss=0.7)
    mesh.load("a", 10, until=40)
    return Span(5, 40)


def deferring_host(mesh: Mesh) -> Span:
    """A host that two relays reach defers most mail."""
    mesh.host("only", error_rate=0.6)
    mesh.relay("a", ["only"])
    mesh.relay("b", ["only"])
    mesh.load("a", 10, until=40)
    return Span(0, 40)


def distant_peer(mesh: Mesh) -> Span:
    """Two peers lead to a host, and one of them is on another continent."""
    mesh.host("only")
    mesh.relay("a")
    for name in "bc":
        mesh.relay(name, ["only"])
    mesh.way("a", "b", latency_s=0.1)
    mesh.load("a", 5, until=30)
    return Span(5, 30)


def unsteady_peer(mesh: Mesh) -> Span:
    """Two peers lead to a host, and one of them is cut off half of the time."""
    mesh.host("only")
    mesh.relay("a")
    for name in "bc":
        mesh.relay(name, ["only"])
    for at in range(0, 600, 60):
        mesh.block("a", "b", at=at)
        mesh.unblock("a", "b", at=at + 30)
    mesh.load("a", 1, until=600)
    return Span(300, 600)


def narrow_link(mesh: Mesh) -> Span:
    """A burst comes to a relay whose own link to a quick host has only two connections."""
    mesh.host("only", reply_delay_s=0.2, connections_max=8)
    mesh.relay("a")
    mesh.relay("b", ["only"])
    mesh.relay("c")
    mesh.way("a", "b", capacity_mps=4)
    burst(mesh, "a", 300)
    return Span(0, 1)


def busy_own_host(mesh: Mesh) -> Span:
    """A relay's quick host is often busy for a moment, and a distant peer has another one."""
    mesh.host("near", reply_delay_s=0.03, connections_max=1)
    mesh.host("far", reply_delay_s=0.03)
    mesh.relay("a", ["near"])
    mesh.relay("b", ["far"])
    mesh.way("a", "b", latency_s=0.05)
    mesh.load("a", 12, until=30)
    return Span(3, 30)


def direct_spurts(mesh: Mesh) -> Span:
    """A few messages at a time come for a domain that three relays reach."""
    mesh.mx("domain", reply_delay_s=1)
    mesh.route("default", via=["mx"])
    for name in "abc":
        mesh.relay(name)
    for at in range(0, 30, 10):
        burst(mesh, "a", 12, at=at)
    return Span(0, 21)


def unequal_peers(mesh: Mesh) -> Span:
    """Two peers have a host each, and one of these answers after two seconds."""
    mesh.host("quick", reply_delay_s=0.05)
    mesh.host("slow", reply_delay_s=2)
    mesh.relay("a")
    mesh.relay("b", ["quick"])
    mesh.relay("c", ["slow"])
    mesh.load("a", 10, until=40)
    return Span(5, 40)


def uneven_own_hosts(mesh: Mesh) -> Span:
    """A burst comes to a relay with a very slow host, whose peer has a quick one."""
    mesh.host("quick", 20)
    mesh.host("slow", 0.5)
    mesh.relay("a", ["slow"])
    mesh.relay("b", ["quick"])
    burst(mesh, "a", 300)
    return Span(0, 1)


def host_behind_peer_slows(mesh: Mesh) -> Span:
    """During a burst, the host of one of two peers becomes very slow."""
    for name, relay in (("good", "b"), ("sick", "c")):
        mesh.host(name, 20)
        mesh.relay(relay, [name])
    mesh.relay("a")
    burst(mesh, "a", 500)
    mesh.degrade("sick", speed=0.02, error_rate=0, at=6)
    return Span(0, 1)


def two_backlogs(mesh: Mesh) -> Span:
    """Two relays with a host each get a burst."""
    for name in "ab":
        mesh.host(f"of_{name}", 10)
        mesh.relay(name, [f"of_{name}"])
        burst(mesh, name, 250)
    return Span(0, 1)


def overlapping_hosts(mesh: Mesh) -> Span:
    """A burst comes to a relay whose peer has the same host, and one more."""
    mesh.host("shared", 10)
    mesh.host("other", 10)
    mesh.relay("a", ["shared"])
    mesh.relay("b", ["shared", "other"])
    burst(mesh, "a", 400)
    return Span(0, 1)


def dead_end(mesh: Mesh) -> Span:
    """In a chain of relays, the host at one end dies while mail is on its way there."""
    for name, relay in (("east", "a"), ("west", "c")):
        mesh.host(name)
        mesh.relay(relay, [name])
    mesh.relay("b")
    link_only(mesh, "abc", "ab bc")
    mesh.load("b", 40, until=6)
    mesh.kill("east", at=4)
    return Span(0, 6)


def blocked_idle_peer(mesh: Mesh) -> Span:
    """The port for mail of one of two peers is blocked while there is no mail."""
    mesh.host("only")
    mesh.relay("a")
    for name in "bc":
        mesh.relay(name, ["only"])
    mesh.block("a", "b", at=5)
    mesh.load("a", 5, since=60, until=65)
    return Span(60, 65)


def shared_host_falls_silent(mesh: Mesh) -> Span:
    """A host of three relays falls silent, and one of them has mail only later."""
    mesh.host("good", reply_delay_s=0.1)
    mesh.host("silent", reply_delay_s=0.1)
    for name in "abc":
        mesh.relay(name, ["good", "silent"])
    for name in "bc":
        mesh.load(name, 3, until=14)
    mesh.silence("silent", at=3)
    mesh.load("a", 20, since=15, until=20)
    mesh.restart("silent", at=40)
    return Span(15, 20)


def few_see_host_fall_silent(mesh: Mesh) -> Span:
    """A host of eight relays falls silent. Three of them have mail then, and another has mail only later."""
    mesh.host("good", reply_delay_s=0.1)
    mesh.host("silent", reply_delay_s=0.1)
    for name in "abcdefgh":
        mesh.relay(name, ["good", "silent"])
    for name in "bcd":
        mesh.load(name, 3, until=14)
    mesh.silence("silent", at=3)
    mesh.load("a", 20, since=15, until=20)
    mesh.restart("silent", at=40)
    return Span(15, 20)


def shared_host_accepts_again(mesh: Mesh) -> Span:
    """A host of three relays refuses sessions for a minute."""
    mesh.host("only")
    for name in "abc":
        mesh.relay(name, ["only"], transit=False)
        mesh.load(name, 1, until=110)
    mesh.answer("only", HostReply("554 5.3.2 Not accepting mail", "greeting"), at=0)
    mesh.answer("only", at=60)
    return Span(60, 110)


def refusing_host_behind_peer(mesh: Mesh) -> Span:
    """Two peers have a host each, and one of these refuses the mail for one domain."""
    mesh.host("strict", replies=[HostReply("554 5.7.1 Relay access denied", recipient="*@other.test")])
    mesh.host("lenient")
    mesh.relay("a")
    mesh.relay("b", ["strict"])
    mesh.relay("c", ["lenient"])
    mesh.load("a", 5, until=20)
    mesh.load("a", 0.5, until=20, domain="other.test")
    return Span(0, 20)


def blocklisted_relay(mesh: Mesh) -> Span:
    """Two relays get a message each for the same host, which refuses the address of one of them."""
    mesh.host("only")
    mesh.relay("a", ["only"])
    mesh.relay("b", ["only"])
    refusal = EnvelopeReplies(mail=Reply(554, "Client host is on a blocklist", "5.7.1"))
    mesh._topology.hosts["only"].answer_envelope = lambda _, client: (
        refusal if client == mesh.relays["a"].node_id else None
    )
    for relay in "ab":
        mesh.send(relay, ["ann@example.org"], at=6)
    return Span(5, 20)


def poison_at_mx(mesh: Mesh) -> Span:
    """The MX host of a domain closes the connection whenever it gets one particular recipient."""
    mesh.mx("domain", replies=[HostReply("421 4.0.0 Bye", recipient="bad@*")])
    mesh.route("default", via=["mx"])
    mesh.relay("a")
    mesh.send("a", ["ann@example.org"], at=0)
    mesh.load("a", 2, since=2, until=5, recipient="bad@example.org")
    mesh.load("a", 1, since=6, until=20)
    return Span(6, 20)


def varying_replies(mesh: Mesh) -> Span:
    """Much mail goes to a host without a queue, whose replies vary widely."""
    mesh.host("only", reply_delay_s=1, reply_spread=1.0, connections_max=20)
    mesh.relay("a", ["only"])
    burst(mesh, "a", 600)
    return Span(0, 1)


def stale_credit(mesh: Mesh) -> Span:
    """Between two bursts, the host of one of two peers becomes very slow."""
    for name, relay in (("good", "b"), ("sick", "c")):
        mesh.host(name, 60)
        mesh.relay(relay, [name])
    mesh.relay("a")
    burst(mesh, "a", 400)
    mesh.degrade("sick", speed=0.01, error_rate=0, at=6)
    burst(mesh, "a", 100, at=9)
    return Span(9, 10)


def overloaded_host(mesh: Mesh) -> Span:
    """A burst goes to a host that breaks nine connections in ten while it has more than eight."""
    mesh.host("only", reply_delay_s=0.3)
    mesh.relay("a", ["only"])
    burst(mesh, "a", 400)
    while mesh.now < 30:
        is_overloaded = mesh.run(0.05).inflight("a", "only") > 8
        mesh.degrade("a", to="only", speed=1, error_rate=0.9 if is_overloaded else 0)
    return Span(0, 30)


def hosts_move_away(mesh: Mesh) -> Span:
    """The replies of both hosts of a cluster take three seconds from one moment on, although they have no queue."""
    for name in "ab":
        mesh.host(f"of_{name}", reply_delay_s=0.05)
        mesh.relay(name, [f"of_{name}"])
    mesh.load("a", 4, until=70)
    for host in mesh.run(5)._topology.hosts.values():
        host.reply_delay_s = 3
    return Span(5, 70)


def spread_tiers(mesh: Mesh) -> Span:
    """A burst comes to a relay whose peers each have a slow cheap host and a quick expensive one."""
    mesh.relay("a")
    for name in "bc":
        mesh.host(f"cheap_{name}", 1, cost=1)
        mesh.host(f"dear_{name}", 20, cost=10)
        mesh.relay(name, [f"cheap_{name}", f"dear_{name}"])
    burst(mesh, "a", 120)
    return Span(0, 1)


def five_tiers(mesh: Mesh) -> Span:
    """A burst may wait for a second, and only the last of five tiers is quick."""
    names = [f"h{cost}" for cost in range(5)]
    for cost, name in enumerate(names):
        mesh.host(name, 100 if name == names[-1] else 1, cost=cost, connections_max=50 if name == names[-1] else 1)
    mesh.route("default", overflow_after_s=1)
    mesh.relay("a", names)
    burst(mesh, "a", 100)
    return Span(0, 1)


def spurts_through_peer(mesh: Mesh) -> Span:
    """A few messages at a time go through a peer to a host that allows one connection."""
    mesh.host("only", 10, connections_max=1)
    mesh.relay("a")
    mesh.relay("b", ["only"])
    for at in range(0, 60, 15):
        burst(mesh, "a", 8, at=at)
        burst(mesh, "b", 8, at=at)
    return Span(0, 46)
