"""The limits of a smart host also hold for mail that a `route` sink, such as a transport table, sends there."""

import pytest

from smtp_edge.simulation import Mesh
from smtp_edge.sinks.api import NextHop, Route, Sink

pytestmark = pytest.mark.slow


class Table(Sink):
    """Sends the mail for one domain to the host `limited`, and all other mail to `usual`."""

    def __init__(self, engine, now, rng):
        pass

    async def route(self, delivery):
        is_partner = delivery.recipients[0].address.endswith("@partner.example")
        return Route((NextHop("host:limited" if is_partner else "host:usual"),))


@pytest.fixture
def mesh():
    with Mesh(seed=1, sample_s=0, strategy=Table) as made:
        yield made


def add_relays(mesh, names, limits):
    mesh.host("usual")
    mesh.host("limited", limits=limits)
    for name in names:
        mesh.relay(name, exits=["usual", "limited"])
    mesh.route("default", via=["usual"])


def test_mail_waits_for_the_rate_and_lets_other_mail_pass(mesh):
    add_relays(mesh, "a", ["5/second"])
    mesh.load("a", 100, until=0.5, domain="partner.example", even=True)
    mesh.send("a", ["ann@example.org"], at=1)
    mesh.run(1.5)
    assert mesh.taken("a", "usual") == 1
    assert mesh.taken("a", "limited") <= 8
    mesh.run(10)
    assert (mesh.taken("a", "limited"), mesh.throttled("limited")) == (50, 0)


def test_mail_beyond_the_quota_is_deferred(mesh):
    add_relays(mesh, "a", ["10/day"])
    mesh.load("a", 30, until=1, domain="partner.example", even=True)
    mesh.run(20)
    assert (mesh.delivered, mesh.queued, mesh.throttled("limited")) == (10, 20, 0)


def test_a_member_on_standby_sends_such_mail_through_a_user(mesh):
    add_relays(mesh, "abc", ["2/second"])
    mesh.run(4)
    (name,) = (name for name in "abc" if mesh.relays[name].edge_state("host:limited") == "standby")
    mesh.load(name, 8, since=4, until=5, domain="partner.example", even=True)
    mesh.run(12)
    assert (mesh.delivered, mesh.taken(name, "limited"), mesh.throttled("limited")) == (mesh.accepted, 0, 0)
    assert mesh.relays[name].edge_state("host:limited") == "standby"
