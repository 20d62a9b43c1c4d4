"""Real folders for `smtpmesh apply`. The receivers run in the test's process, and `Scene` stands in for the nodes."""

import shutil
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from gossip.pki.identity import certificate_der, node_id_of
from smtp_edge.base.monitoring.error_text import ExplainedError
from smtp_edge.cli import cli
from smtp_edge.cli.operate import apply as command
from smtp_edge.setup.apply.receiver import Answer, ConnectionLost, HostKey, Request, do_step
from smtp_edge.setup.apply.targets import Target
lazy from smtpmesh.admin.v1 import admin_pb2 as pb

SHARED = """[[route]]
via = ["out"]
[[smart_host]]
name = "out"
host = "smtp.example.net"
port = 587
tls = "starttls"
user = "relay"
password_file = "password"
"""


@dataclass
class Scene:
    """The nodes a, b and c, of which each is a target of the others."""

    root: Path
    members: list[str] = field(default_factory=lambda: ["a", "b", "c"])
    states: dict[str, str] = field(default_factory=dict)
    """The states of the members that are not up."""
    draining: set[str] = field(default_factory=set)
    host_keys: dict[str, HostKey] = field(default_factory=dict)
    with_mail: set[str] = field(default_factory=set)
    ids: dict[str, str] = field(default_factory=dict)
    away: set[str] = field(default_factory=set)
    machines: dict[str, Path] = field(default_factory=dict)
    """The node.toml that ssh finds at each destination."""
    without_key: set[str] = field(default_factory=set)
    before_step: Callable[[str, str], None] = lambda _node, _step: None
    refuses: Callable[[str], bool] = lambda _node: False
    sent: list[tuple[str, str]] = field(default_factory=list)
    running: dict[str, str] = field(default_factory=dict)
    """The password that each node has read at its last reload."""

    def apply(self, *words: str, at: str = "a") -> Result:
        config = str(self.root / at / "node.toml")
        return CliRunner().invoke(cli, ["apply", "--config", config, *words], catch_exceptions=False)

    def write(self, path: str, text: str) -> None:
        (self.root / path).parent.mkdir(exist_ok=True)
        (self.root / path).write_text(text)

    def read(self, name: str) -> list[str]:
        paths = (self.root / node / name for node in "abc")
        return [path.read_text().strip() if path.exists() else "" for path in paths]

    def list_files(self) -> dict[Path, bytes]:
        return {path: path.read_bytes() for path in self.root.rglob("*") if path.is_file()}

    def reload(self, node: str) -> list[str]:
        if self.refuses(node):
            raise ExplainedError("the port is in use")
        self.running[node] = (self.root / node / "password").read_text()
        return ["has reloaded"]


def create_nodes(root: Path) -> Path:
    """Create the folders of a, b and c, and of the node x of another cluster."""
    for name, more in (("a", []), ("b", ["--from", str(root / "a")]), ("c", ["--from", str(root / "a")]), ("x", [])):
        assert CliRunner().invoke(cli, ["init", str(root / name), *more]).exit_code == 0
    for name in "abcx":
        (root / name / "node.toml").write_text(f'include = "cluster.toml"\n[node]\nname = "{name}"\n')
        (root / name / "cluster.toml").write_text(SHARED)
        (root / name / "password").write_text("old")
        (root / name / "apply.targets").write_text("../a\n../b\n../c\n")
    return root


def open_scene(template: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Scene:
    """Copy the folders of `create_nodes`, and let `apply` reach them without ssh."""
    scene = Scene(shutil.copytree(template, tmp_path / "nodes"))

    class InProcess:
        def __init__(self, target: Target, _command: Sequence[str], user: str) -> None:
            config = scene.machines.get(target.destination, target.config)
            self.target, self._node, self._user = target, config.parent.name, user
            self._folder, self._greeting = command._greet(config)

        def ask(self, request: Request | None) -> Answer:
            if self.target.destination in scene.host_keys:
                raise ConnectionLost(255, host_key=scene.host_keys[self.target.destination])
            if self._node in scene.away or self._user in scene.without_key:
                raise ConnectionLost(255)
            if request is None:
                return self._greeting
            if request.step != "prove":
                scene.sent.append((self._node, request.step))
            scene.before_step(self._node, request.step)
            return do_step(request, self._folder, lambda: scene.reload(self._node))

        def close(self) -> None:
            self._folder.close()

    monkeypatch.setattr("smtp_edge.setup.apply.rollout.Receiver", InProcess)
    ids = {name: node_id_of(certificate_der((scene.root / name / "node.crt").read_bytes())) for name in "abc"}
    scene.ids = ids

    def list_members(_config: Path) -> list[pb.Node]:
        return [
            pb.Node(
                name=name,
                node_id=ids.get(name, name),
                state=scene.states.get(name, "up"),
                draining=name in scene.draining,
                waiting=[pb.ClassBacklog(count=int(name in scene.with_mail))],
            )
            for name in scene.members
        ]

    monkeypatch.setattr(command, "_list_members", list_members)
    monkeypatch.setattr(command, "_await_gossip", lambda *_: None)
    return scene
