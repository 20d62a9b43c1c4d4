"""`smtpmesh apply` finds each member of the cluster, misses one that is down, and skips one that is gone."""

import shutil
from datetime import UTC, datetime
from pathlib import Path

import pytest

from gossip.pki.identity import Authority
from gossip.pki.revocation_files import build_text
from smtp_edge.setup.apply.targets import record_joined
from tests.unit.smtp_edge.setup.apply_scene import Scene, create_nodes, open_scene


@pytest.fixture(scope="module")
def template(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return create_nodes(tmp_path_factory.mktemp("apply"))


@pytest.fixture
def scene(template: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Scene:
    return open_scene(template, tmp_path, monkeypatch)


@pytest.mark.slow
def test_targets_are_named_once_and_never_taken_from_members(scene: Scene) -> None:
    (scene.root / "a/apply.targets").unlink()
    assert "say once where to find b, c" in scene.apply().stderr
    assert "x belongs to another cluster" in scene.apply(str(scene.root / "x")).stderr
    assert scene.sent == []
    assert scene.apply(str(scene.root / "b"), str(scene.root / "c/node.toml")).exit_code == 0
    scene.members.append("-oProxyCommand=x\x1b[2J")
    done = scene.apply()
    assert (done.exit_code, "left out: -oProxyCommand=x?[2J;" in done.stderr) == (75, True)


@pytest.mark.slow
def test_a_new_member_is_found_at_the_address_from_which_it_has_joined(scene: Scene) -> None:
    scene.write("a/apply.targets", "../b\n")
    scene.write("a/password", "new")
    done = scene.apply()
    assert (done.exit_code, "smtpmesh apply [USER@]HOST" in done.stderr) == (75, True)
    scene.machines = {"192.0.2.9": scene.root / "x/node.toml", "2001:db8::3": scene.root / "c/node.toml"}
    record_joined(scene.root / "a/node.toml", "c", "192.0.2.9")
    done = scene.apply()
    assert (done.exit_code, "x belongs to another cluster" in done.stdout) == (75, True)
    record_joined(scene.root / "a/node.toml", "c", "2001:db8::3")
    assert (scene.apply().exit_code, scene.read("password")) == (0, ["new"] * 3)
    assert (scene.root / "a/apply.targets").read_text() == "../b\n[2001:db8::3]  # 'c'\n"


@pytest.mark.parametrize("how", ["revoked", "replaced", "no member"])
def test_a_node_that_no_longer_belongs_gets_no_secret(scene: Scene, how: str) -> None:
    scene.members.remove("c")
    if how == "revoked":
        (scene.root / "a/revocations").mkdir(exist_ok=True)
        authority = Authority.load(scene.root / "a/ca.crt", scene.root / "a/ca.key")
        revocation = authority.revoke(scene.ids["c"], at=datetime.now(UTC))
        scene.write("a/revocations/c.revoked", build_text(revocation.encode(), authority.sign_revocation(revocation)))
    if how == "replaced":
        scene.write("a/replaced-names", f"c {int(datetime.now(UTC).timestamp()) + 1} {'0' * 32}\n")
    scene.write("a/password", "new")
    done = scene.apply()
    assert (done.exit_code, how in done.stdout, scene.read("password")) == (0, True, ["new", "new", "old"])
    scene.apply(str(scene.root / "c"))
    assert scene.read("password")[2] == ("new" if how == "no member" else "old")


def test_a_node_that_was_revoked_at_another_node_gets_no_secret(scene: Scene) -> None:
    scene.states["c"] = "revoked"
    scene.write("a/password", "new")
    for targets in ((), (str(scene.root / "c"),)):
        scene.apply(*targets)
        assert scene.read("password") == ["new", "new", "old"]


def test_a_node_cannot_pass_for_another(scene: Scene) -> None:
    scene.write("c/node.toml", 'include = "cluster.toml"\n[node]\nname = "b"\n')
    assert "are two nodes with the name b" in scene.apply().stderr
    shutil.copy(scene.root / "b/node.crt", scene.root / "c/node.crt")
    assert (scene.apply().exit_code, scene.sent) == (1, [])


@pytest.mark.parametrize(("address", "target"), [("192.0.2.9", "192.0.2.9"), ("", "./FOLDER")])
def test_an_invited_node_that_has_never_started_is_not_counted_among_all(
    scene: Scene, address: str, target: str
) -> None:
    scene.members.remove("c")
    scene.write("a/apply.targets", "../b\n")
    record_joined(scene.root / "a/node.toml", "c", address)
    scene.write("a/password", "new")
    said = scene.apply().stdout
    assert f"c: was invited, but is not known to run, and is skipped; `smtpmesh apply {target}`" in said
    assert said.endswith("Only the nodes that were reached (a, b) have version 1.\n")
    assert scene.read("password") == ["new", "new", "old"]
    assert "All nodes have" in scene.apply(str(scene.root / "c")).stdout


@pytest.mark.parametrize("line", ["mx3", "mx3  # 'c'"])
@pytest.mark.parametrize("machine", ["off", "unchanged", "without its key", "of another cluster"])
@pytest.mark.parametrize("how", ["left", "forgotten"])
def test_a_node_that_is_gone_is_skipped(scene: Scene, line: str, machine: str, how: str) -> None:
    scene.write("a/apply.targets", f"../b\n{line}\n")
    scene.machines = {"mx3": scene.root / ("x" if machine == "of another cluster" else "c") / "node.toml"}
    scene.away = {"c"} if machine == "off" else set()
    if machine == "without its key":
        (scene.root / "c/node.key").unlink()
    if how == "left":
        scene.states["c"] = "left"
        scene.draining.add("c")
    else:
        scene.members.remove("c")
    scene.write("a/password", "new")
    done = scene.apply()
    assert (done.exit_code, scene.read("password")) == (0, ["new", "new", "old"]), done.output
    assert "mx3" in done.stdout


@pytest.mark.parametrize("line", ["mx3", "mx3  # 'c'", "mx3  # 'c' invited"])
@pytest.mark.parametrize("state", ["unreachable", "left"])
def test_a_node_that_is_merely_down_is_never_skipped(scene: Scene, line: str, state: str) -> None:
    scene.write("a/apply.targets", f"../b\n{line}\n")
    scene.machines = {"mx3": scene.root / "c/node.toml"}
    scene.states["c"] = state
    scene.away = {"c"}
    scene.write("a/password", "new")
    done = scene.apply()
    assert (done.exit_code, "left out: c;" in done.stderr) == (75, True)
    scene.away = set()
    assert (scene.apply().exit_code, scene.read("password")) == (0, ["new"] * 3)


def test_a_drained_node_that_has_stopped_with_mail_is_missed(scene: Scene) -> None:
    scene.states["c"] = "left"
    scene.away = {"c"}
    scene.draining = {"c"}
    scene.with_mail = {"c"}
    scene.write("a/apply.targets", "../b\nmx3  # 'c'\n")
    scene.machines = {"mx3": scene.root / "c/node.toml"}
    scene.write("a/password", "new")
    assert scene.apply().exit_code == 75


def test_a_member_that_refuses_at_once_stops_the_change(scene: Scene) -> None:
    (scene.root / "c/node.key").unlink()
    scene.write("a/password", "new")
    assert (scene.apply().exit_code, scene.read("password")) == (1, ["new", "old", "old"])


def test_a_successor_of_the_same_name_takes_the_line_of_the_old_machine(scene: Scene) -> None:
    scene.write("a/apply.targets", "# ours\n../b\nold  # 'c'\n")
    scene.machines = {"old": scene.root / "x/node.toml", "192.0.2.9": scene.root / "c/node.toml"}
    scene.away = {"x"}
    record_joined(scene.root / "a/node.toml", "c", "192.0.2.9")
    assert scene.apply().exit_code == 0
    assert (scene.root / "a/apply.targets").read_text() == "# ours\n../b\n192.0.2.9  # 'c'\n"
