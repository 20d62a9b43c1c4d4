"""A node that runs can be asked whatever else is wrong in its configuration."""

from pathlib import Path

import pytest
from click.testing import CliRunner

from smtp_edge.admin.client.cluster import Cluster
from smtp_edge.cli import cli
from smtp_edge.cli.shared.endpoints import find_endpoints, read_location
from smtp_edge.config.load import load_configuration
from smtp_edge.config.values.endpoints import ClusterFiles
from smtp_edge.config.workers import list_workers
from smtp_edge.testing.ports import find_port
from smtpmesh.admin.v1 import admin_pb2 as pb
from tests.unit.smtp_edge.admin.views import Served

MINIMAL = '[node]\nname = "mx1"\n[[route]]\nvia = ["mx"]\n'
MISTAKES = {
    "an unknown key": "[queue]\nretry_frist_s = 1\n",
    "a missing quote": '[smart_host]\nname = "uplink\n',
    "a section twice": "[queue]\n[queue]\n",
    "a wrong value of node": 'workers = "two"\n',
}


@pytest.mark.parametrize("mistake", MISTAKES.values(), ids=MISTAKES)
@pytest.mark.parametrize("command", ["status", "queue", "nodes", "routes", "gossip stats"])
def test_a_mistake_elsewhere_does_not_stop_a_command(served: Served, folder: Path, mistake: str, command: str) -> None:
    config = folder / "node.toml"
    config.write_text(f'[node]\nname = "relay-a"\ndata_dir = "{folder}"\n{mistake}')
    result = CliRunner().invoke(cli, [*command.split(), "--config", str(config)])
    assert result.exit_code == 0, result.output


@pytest.mark.parametrize(
    "settings",
    [
        "",
        '[admin]\nlisten = "0.0.0.0:7900"\n',
        '[admin]\nlisten = "[::]:7900"\n',
        '[admin]\nlisten = "unix:/run/smtpmesh/admin.sock"\n',
        '[admin]\nlisten = "unix:../admin.sock"\n',
        '[cluster]\nca = "/etc/ca.crt"\ncertificate = "own.crt"\n',
    ],
)
@pytest.mark.parametrize("count", [1, 3])
def test_every_worker_is_where_its_own_settings_put_it(tmp_path: Path, settings: str, count: int) -> None:
    config = tmp_path / "node.toml"
    config.write_text(MINIMAL.replace("[[route]]", f"workers = {count}\n[[route]]") + settings)
    found, (given, _) = read_location(config), load_configuration(config, files=False)
    for worker in list_workers(count):
        own = worker.derive(given)
        listen = own.admin.listen.replace("0.0.0.0", "127.0.0.1").replace("[::]", "[::1]")
        path = listen.removeprefix("unix:")
        assert found.admin_of(worker.number) == (listen if path == listen else f"unix:{own.node.data_dir / path}")
        assert found.name_of(worker.number) == own.node.name
        cluster = own.cluster
        assert found.cluster_of(worker.number) == ClusterFiles(cluster.ca, cluster.certificate, cluster.key)
    assert list(found.list_workers()) == list(range(1, count + 1))


def test_a_console_that_starts_before_its_node_uses_the_socket_once_it_exists(served: Served, folder: Path) -> None:
    config = folder / "node.toml"
    config.write_text(f'[node]\ndata_dir = "late"\n[admin]\nlisten = "127.0.0.1:{find_port(set())}"\n')
    with Cluster(find_endpoints(config, None)) as cluster:
        (folder / "late").symlink_to(folder)
        (answer,) = cluster.ask_entries(lambda client: client.GetStatus(pb.GetStatusRequest()).name)
    assert answer.value == "relay-a"


@pytest.mark.parametrize("command", [["status"], ["check-config"], ["apply"], ["send", "ann@example.org"]])
def test_a_user_who_may_not_read_the_configuration_is_told_to_use_sudo(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, command: list[str]
) -> None:
    def refuse(*_: object) -> bytes:
        raise PermissionError(13, "Permission denied")

    monkeypatch.setattr("os.geteuid", lambda: 1000)
    monkeypatch.setattr("smtp_edge.config.files.toml_file.read_limited", refuse)
    result = CliRunner().invoke(cli, [*command, "--config", str(tmp_path / "node.toml")])
    assert (result.exit_code, "Permission denied; use sudo" in result.stderr) == (78, True)
