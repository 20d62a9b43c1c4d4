"""One of several equal hosts refuses all mail: others carry it, nothing bounces, and it is used again afterwards."""

import pytest

from smtp_edge.simulation import HostReply, Mesh
from smtp_edge.testing.faults import Stage
from tests.long_form import for_release
from tests.unit.smtp_edge.simulation.refusing_host import DOMAINS, NAMED_S, REFUSES_UNTIL, USED_AGAIN_S, is_named


@pytest.mark.slow
@pytest.mark.parametrize(
    ("hosts", "code", "at", "burst"),
    [
        (2, 554, "greeting", False),
        (2, 550, "mail", False),
        (2, 554, "rcpt", True),
        *for_release(
            (2, 554, "dot", False),
            (3, 550, "rcpt", False),
            (3, 554, "dot", True),
            (5, 554, "mail", True),
            (5, 550, "dot", False),
        ),
    ],
)
def test_one_of_several_hosts_refuses_everything(hosts: int, code: int, at: Stage, burst: bool) -> None:
    names = [f"h{number}" for number in range(hosts)]
    with Mesh(seed=1, sample_s=0) as mesh:
        for name in names:
            mesh.host(name, replies=[HostReply(code, at, status="5.7.1")] if name == "h0" else ())
        mesh.relay("a", exits=names)
        for domain in DOMAINS:
            mesh.load("a", rate_mps=2, domain=domain)
            if burst:
                mesh.load("a", rate_mps=60, domain=domain, until=1)
        mesh.run(0.1)
        assert mesh.run_until(lambda: is_named(mesh), NAMED_S)
        mesh.run(REFUSES_UNTIL - mesh.now)
        came = [name for name, when in mesh.ledger.accepted.items() if when < REFUSES_UNTIL - 4]
        assert sum(name in mesh.ledger.deliveries for name in came) >= 0.98 * len(came)
        mesh.answer("h0")
        assert mesh.run_until(lambda: len(mesh.ledger.by_host.get("h0", ())) > 10, USED_AGAIN_S)
        assert (mesh.bounced, mesh.lost, mesh.doubled) == (0, 0, 0)
