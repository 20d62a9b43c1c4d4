"""The other nodes report the mail that is left on an absent node, and no mail that it has sent or that was taken."""

import pytest

from smtp_edge.simulation import Mesh
from smtp_edge.testing.faults import HostReply
from tests.long_form import for_release

pytestmark = pytest.mark.slow

CONFIG = """
[node]
name = "{name}"
tags = {tags}
[queue]
copies = 2
cut_through = false
retry_first_s = 1
retry_max_s = 1
[[smart_host]]
name = "out"
host = "out.example"
tls = "none"
tags = ["eu"]
[[route]]
name = "bound"
domains = ["bound.example"]
via = ["out"]
{rule}
[[route]]
name = "free"
domains = ["*"]
via = ["out"]
"""


def fill(mesh, folder, *, free, bound, rule="transit = false", tagged="a"):
    """Start three nodes, and have mail of both routes wait at `a` until the others know of it."""
    for name in "abc":
        path = folder / f"{name}.toml"
        path.write_text(CONFIG.format(name=name, tags=["eu"] if name in tagged else [], rule=rule))
        mesh.node(path)
    mesh.answer("out", HostReply(450))
    mesh.run(10)
    for domain, count in (("free.example", free), ("bound.example", bound)):
        if count:
            mesh.load("a", 10, domain=domain, since=mesh.now, until=mesh.now + count / 10 + 0.05, even=True)
    mesh.run(35)
    assert count_advertised(mesh) == free + bound


def count_advertised(mesh):
    (member,) = (member for member in mesh.relays["b"].node.gossip.members() if member.name == "a")
    return sum(item.count for item in member.waiting)


def read_reports(mesh):
    return [finding.text for name in "bc" for finding in mesh.health(name) if finding.subject == "a"]


@pytest.mark.parametrize(
    ("free", "rule", "tagged", "suffix"),
    [
        (3, "", "a", ""),
        (3, 'require_tags = ["eu"]', "ab", ""),
        *for_release(
            (3, 'require_tags = ["eu"]', "a", " (2 deliveries waited there)"),
            (3, "transit = false", "a", " (2 deliveries waited there)"),
            (0, "transit = false", "a", " (2 deliveries waited there)"),
        ),
    ],
)
def test_only_mail_that_had_no_copy_is_reported_after_a_takeover(tmp_path, free, rule, tagged, suffix):
    with Mesh(sample_s=0) as mesh:
        fill(mesh, tmp_path, free=free, bound=2, rule=rule, tagged=tagged)
        mesh.kill("a")
        assert read_reports(mesh.run(30)) == [f"unreachable: a{suffix}"] * 2


@pytest.mark.parametrize(("bound", "is_held", "count"), [(2, False, 2), *for_release((2, True, 5), (0, True, 0))])
def test_a_stopped_node_is_missed_if_it_has_mail_without_a_copy(tmp_path, bound, is_held, count):
    """A node advertises its held mail as one sum, so all of it is reported if some is left."""
    with Mesh(sample_s=0) as mesh:
        fill(mesh, tmp_path, free=3, bound=bound)
        if is_held:
            mesh.hold("a")
        mesh.run(2).stop("a")
        expected = [f"stopped: a ({count} deliveries waited there)"] if count else []
        assert read_reports(mesh.run(120)) == expected * 2


def test_the_keeper_and_a_witness_still_know_of_a_takeover_after_their_restarts(tmp_path):
    with Mesh(sample_s=0) as mesh:
        fill(mesh, tmp_path, free=3, bound=0)
        mesh.kill("a")
        mesh.answer("out")
        for name in "bc":
            mesh.run(20).kill(name)
            mesh.run(1).restart(name)
        assert read_reports(mesh.run(30)) == ["unreachable: a"] * 2


@pytest.mark.parametrize(
    ("end", "report"),
    [(Mesh.kill, "unreachable: a"), *for_release((Mesh.stop, "stopped: a (3 deliveries waited there)"))],
)
def test_empty_copies_overrule_the_last_advertisement_except_after_a_clean_stop(tmp_path, monkeypatch, end, report):
    with Mesh(sample_s=0) as mesh:
        fill(mesh, tmp_path, free=3, bound=0)
        node = mesh.relays["a"].node
        stale = tuple(node._find_waiting())
        monkeypatch.setattr(node.gossip, "_find_waiting", lambda: stale)
        mesh.answer("out")
        mesh.run(60)
        assert (node.store.entries_count, count_advertised(mesh)) == (0, 3)
        end(mesh, "a")
        assert read_reports(mesh.run(30 if end is Mesh.kill else 120)) == [report] * 2
