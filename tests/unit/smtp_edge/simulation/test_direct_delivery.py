"""Direct delivery in virtual time: sites, throttles, blocked addresses and routes with a fallback host."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from smtp_edge.simulation import HostReply, Mesh, MeshError
from smtp_edge.simulation.scenario import read_mesh

THROTTLE = "Your IP address has been rate limited"
BLOCK_LIST = "Your IP address is on our block list"
HOUR_S = 3600.0


@pytest.fixture
def mesh() -> Iterator[Mesh]:
    with Mesh(sample_s=0) as made:
        yield made


def declare(mesh: Mesh, relays: str = "a", *, spare: bool = False) -> None:
    """Declare relays that deliver directly, with the smart host `spare` as a fallback if asked."""
    if spare:
        mesh.host("spare")
    for name in relays:
        mesh.relay(name, exits=["spare"] * spare)
    mesh.route("out", via=["mx", "spare"] if spare else ["mx"])


def burst(mesh: Mesh, count: int, domains: int, *, since: float = 0.0, **more: str) -> None:
    """Submit `count` messages to the relay `a` within one second."""
    until = since + 1 + 0.5 / count
    mesh.load("a", count, **{"domain": "big.test", **more}, domains=domains, since=since, until=until, even=True)  # type: ignore[arg-type]


def problems(mesh: Mesh, relay: str = "a") -> str:
    return " | ".join(problem.text for problem in mesh.relays[relay].node.problems.current())


# -- sites -------------------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_the_domains_of_a_site_share_its_connections(mesh: Mesh) -> None:
    declare(mesh)
    mesh.mx("big", "*.big.test", reply_delay_s=0.5)
    burst(mesh, 60, 60)
    assert mesh.run_until(lambda: mesh.delivered == 60, 3)
    assert mesh.connections("big") == 20


@pytest.mark.slow
def test_a_domain_with_much_mail_does_not_hold_up_the_others_of_its_site(mesh: Mesh) -> None:
    declare(mesh)
    mesh.mx("big", "*big.test", limits=["5/second"])
    burst(mesh, 60, 1)
    burst(mesh, 3, 3, since=2.0)
    mesh.run(6)
    assert mesh.delay_s(100, since=2.0) < 1.5
    assert 20 <= mesh.delivered <= 30


@pytest.mark.slow
def test_slow_sites_leave_connections_for_another(mesh: Mesh, tmp_path: Path) -> None:
    path = tmp_path / "node.toml"
    path.write_text('[node]\nname = "a"\n[mx]\ntotal_connections_max = 8\n[[route]]\nvia = ["mx"]\n')
    mesh.node(path)
    mesh.mx("big", "*.big.test", reply_delay_s=20)
    burst(mesh, 20, 20)
    mesh.send("a", "ann@small.test", at=2.0)
    mesh.run(3)
    assert (mesh.connections("big"), mesh.taken("a", "other-mx")) == (6, 1)


def test_a_message_for_many_domains_is_loaded_bit_by_bit(mesh: Mesh, tmp_path: Path) -> None:
    path = tmp_path / "node.toml"
    path.write_text('[node]\nname = "a"\n[queue]\nactive_max = 8\n[[route]]\nvia = ["mx"]\n')
    mesh.node(path)
    mesh.mx("big", reply_delay_s=1.0)
    mesh.send("a", [f"r@d{number}.test" for number in range(20)])
    mesh.run(0.5)
    assert len(mesh.relays["a"].node.dispatcher._active) == 8
    assert mesh.run_until(lambda: mesh.taken("a", "big") == 20, 4)


@pytest.mark.slow
def test_a_sites_limit_on_connections_is_learned_for_all_its_domains(mesh: Mesh) -> None:
    declare(mesh)
    mesh.mx("big", "*.big.test", reply_delay_s=0.2, hidden_connections_max=5)
    burst(mesh, 50, 25)
    assert mesh.run_until(lambda: mesh.delivered == 50, 4)
    assert mesh.throttled("big") <= 5


@pytest.mark.slow
@pytest.mark.parametrize("stage", ["greeting", "dot"])
def test_a_throttle_pauses_the_site_and_moves_no_mail(mesh: Mesh, stage: str) -> None:
    declare(mesh, "ab", spare=True)
    mesh.mx("big", "*.big.test", replies=[HostReply(421, stage, status="4.7.28", text=THROTTLE)])  # type: ignore[arg-type]
    burst(mesh, 40, 4)
    mesh.run(40)
    assert mesh.connections("big") < 45
    assert "the MX hosts of big throttle this node" in problems(mesh)
    mesh.answer("big")
    assert mesh.run_until(lambda: mesh.delivered == 40, 30)
    assert (mesh.taken("a", "big"), mesh.bounced) == (40, 0)


@pytest.mark.slow
def test_a_throttle_for_one_domain_does_not_slow_its_site(mesh: Mesh) -> None:
    declare(mesh)
    refusal = HostReply(450, "rcpt", recipient="*@d0.big.test", status="4.7.28", text=THROTTLE)
    mesh.mx("big", "*.big.test", replies=[refusal])
    mesh.load("a", 10, domain="big.test", domains=5, until=10.05, even=True)
    mesh.run(10.2)
    assert mesh.delivered == 80
    assert mesh.ledger.attempts < 115


@pytest.mark.slow
def test_a_site_that_turns_every_domain_away_gets_few_connections(mesh: Mesh) -> None:
    declare(mesh)
    mesh.mx("big", "*.big.test", replies=[HostReply(421, "greeting", status="4.3.2", text="Service not available")])
    burst(mesh, 50, 50)
    mesh.run(5)
    assert mesh.connections("big") < 30


# -- blocked addresses -------------------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize(("code", "stage"), [(550, "rcpt"), (554, "greeting"), (421, "mail"), (550, "dot")])
def test_mail_that_every_relay_is_blocked_for_moves_once_and_waits(mesh: Mesh, code: int, stage: str) -> None:
    declare(mesh, "abc")
    mesh.mx("big", "*.big.test", replies=[HostReply(code, stage, status=f"{code // 100}.7.1", text=BLOCK_LIST)])  # type: ignore[arg-type]
    burst(mesh, 6, 3)
    mesh.run(30)
    assert sorted(mesh.taken("a", other) > 0 for other in "bc") == [False, True]
    assert sum(mesh.taken(one, other) for one in "bc" for other in "abc" if one != other) == 0
    assert (mesh.queued, mesh.bounced) == (6, 0)


@pytest.mark.slow
def test_a_blocked_relay_gives_its_mail_to_one_other_until_the_block_ends(mesh: Mesh) -> None:
    declare(mesh, "abc")
    mesh.mx("big", "*.big.test", blocks=["a"])
    burst(mesh, 40, 4)
    assert mesh.run_until(lambda: mesh.delivered == 40, 5)
    assert sorted(mesh.taken(name, "big") for name in "bc") == [0, 40]
    assert mesh.ledger.attempts < 2 * 40 + 5  # the block is not tested with every message
    mesh.run(2)
    assert f"refuse mail from this node's address: RCPT: 550 5.7.1 {BLOCK_LIST}" in problems(mesh)
    mesh.blocklist("big")
    burst(mesh, 10, 4, since=15.0)
    mesh.run(16)
    assert (mesh.taken("a", "big"), problems(mesh)) == (10, "")


@pytest.mark.slow
@pytest.mark.parametrize(
    "reply",
    [
        HostReply(554, "dot", text="This message looks like spam"),
        HostReply(550, "mail", status="5.1.8", text="Sender address rejected"),
        HostReply(550, "rcpt", text="No such user"),
    ],
    ids=["content", "sender", "recipient"],
)
def test_a_verdict_on_the_message_bounces_it_here(mesh: Mesh, reply: HostReply) -> None:
    declare(mesh, "ab", spare=True)
    mesh.mx("big", "*.big.test", replies=[reply])
    burst(mesh, 4, 4)
    mesh.run(3)
    assert (mesh.bounced, mesh.taken("a", "b"), mesh.taken("a", "spare")) == (4, 0, 0)


@pytest.mark.slow
def test_with_moving_turned_off_blocked_mail_waits(mesh: Mesh, tmp_path: Path) -> None:
    for name in "ab":
        path = tmp_path / f"{name}.toml"
        path.write_text(f'[node]\nname = "{name}"\n[mx]\nmove_when_blocked = false\n[[route]]\nvia = ["mx"]\n')
        mesh.node(path)
    mesh.mx("big", "*.big.test", blocks=["a"])
    burst(mesh, 40, 2)
    mesh.run(20)
    assert (mesh.queued, mesh.taken("a", "b"), mesh.bounced) == (40, 0, 0)
    assert "wait because MX hosts refuse this node's address" in problems(mesh)
    mesh.blocklist("big")
    assert mesh.run_until(lambda: mesh.delivered == 40, 20)


@pytest.mark.slow
def test_a_permanent_refusal_of_the_address_bounces_after_an_hour(mesh: Mesh) -> None:
    declare(mesh)
    mesh.mx("big", "big.test", blocks=["a"])
    mesh.send("a", "ann@big.test")
    mesh.run(1)
    mesh.relays["a"].wall_offset_s = HOUR_S - 60
    mesh.run(15)
    assert (mesh.ledger.attempts > 1, mesh.bounced, mesh.queued) == (True, 0, 1)
    mesh.relays["a"].wall_offset_s = HOUR_S
    assert mesh.run(30).bounced == 1


# -- fallback hosts ----------------------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["blocked", "dead", "silent"])
def test_a_fallback_host_takes_only_the_mail_that_cannot_go_directly(mesh: Mesh, fault: str) -> None:
    declare(mesh, "ab", spare=True)
    mesh.mx("big", "*.big.test", blocks=["a"] * (fault == "blocked"))
    if fault != "blocked":
        (mesh.kill if fault == "dead" else mesh.silence)("big", at=0.0)
    burst(mesh, 20, 4)
    burst(mesh, 20, 4, domain="small.test")
    assert mesh.run_until(lambda: mesh.delivered == 40, 8)
    assert (mesh.taken("a", "spare"), mesh.taken("a", "other-mx"), mesh.bounced) == (20, 20, 0)


@pytest.mark.slow
def test_greylisted_and_queued_mail_does_not_use_the_fallback_host(mesh: Mesh) -> None:
    declare(mesh, spare=True)
    greylist = HostReply(451, "rcpt", recipient="*@d0.big.test", text="Greylisted, come back later")
    mesh.mx("big", "*.big.test", replies=[greylist], reply_delay_s=1.0)
    burst(mesh, 60, 30)
    mesh.run(12)
    assert (mesh.delivered, mesh.taken("a", "spare")) == (58, 0)


@pytest.mark.slow
def test_mail_waits_while_its_fallback_host_is_down_too(mesh: Mesh) -> None:
    declare(mesh, spare=True)
    mesh.mx("big", "*.big.test", blocks=["a"])
    mesh.kill("spare", at=0.0)
    burst(mesh, 4, 2)
    mesh.restart("spare", at=5.0)
    assert mesh.run_until(lambda: mesh.delivered == 4, 20)
    assert mesh.bounced == 0


# -- declarations ------------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_a_mesh_file_declares_mx_hosts(tmp_path: Path) -> None:
    path = tmp_path / "mesh.toml"
    path.write_text(
        '[[mx]]\nname = "big"\ndomains = ["*.big.test"]\nblocks = ["a"]\n[[relay]]\nname = "a"\n[[relay]]\nname = "b"\n'
        '[[route]]\nname = "out"\nvia = ["mx"]\n'
        '[[load]]\nrelay = "a"\nrate_mps = 10\ndomain = "big.test"\ndomains = 5\n'
    )
    with read_mesh(path) as made:
        made.run(2)
        assert made.taken("b", "big") == made.delivered > 10


def test_a_blocklist_needs_mx_hosts(mesh: Mesh) -> None:
    declare(mesh, spare=True)
    with pytest.raises(MeshError, match="there are no MX hosts 'spare'"):
        mesh.blocklist("spare", ["a"])
