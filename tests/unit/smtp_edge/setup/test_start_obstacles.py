"""A running node warns of a queue that it could not open again, and of a new address that it could not listen on."""

import errno
import os
import socket
from collections.abc import Iterator
from pathlib import Path

import pytest

from smtp_edge.base.monitoring.problems import Problems
from smtp_edge.config.load import load_configuration
from smtp_edge.config.settings import Settings
from smtp_edge.setup.start_obstacles import ObstacleWatch, find_obstacles


@pytest.fixture
def taken() -> Iterator[socket.socket]:
    with socket.create_server(("127.0.0.1", 0)) as server:
        yield server


def load(folder: Path, sections: str = "") -> Settings:
    (folder / "node.toml").write_text(f'route = [{{ via = ["mx"] }}]\n[node]\nname = "a"\n{sections}')
    return load_configuration(folder / "node.toml", files=False)[0]


def forbid_writing(monkeypatch: pytest.MonkeyPatch, path: Path) -> None:
    """Take the right to write from a path. A mode would not do, because tests may run as root."""
    monkeypatch.setattr(os, "access", lambda tested, _mode: tested != path)


@pytest.mark.parametrize("section", ["[[listener]]", "[gossip]", "[mesh]", "[admin]", "[metrics]"])
def test_a_port_in_use_counts_unless_the_node_has_it(tmp_path: Path, taken: socket.socket, section: str) -> None:
    listen = f"127.0.0.1:{taken.getsockname()[1]}"
    wanted = load(tmp_path, f'{section}\nlisten = "{listen}"')
    (obstacle,) = find_obstacles(load(tmp_path), wanted)
    assert obstacle.startswith(f"cannot listen on {listen}: the port is in use")
    assert find_obstacles(wanted, wanted) == []


def test_the_port_of_a_further_worker_counts(tmp_path: Path, taken: socket.socket) -> None:
    port = taken.getsockname()[1]
    wanted = load(tmp_path, f'workers = 2\n[metrics]\nlisten = "127.0.0.1:{port - 1}"')
    assert f"cannot listen on 127.0.0.1:{port}: " in " ".join(find_obstacles(load(tmp_path, "workers = 2"), wanted))


@pytest.mark.parametrize("name", ["data", "data/queue", "data/queue/queue.db", "data/worker-2/queue"])
def test_a_queue_that_cannot_be_written_counts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str) -> None:
    (tmp_path / "data/queue").mkdir(parents=True)
    (tmp_path / "data/worker-2/queue").mkdir(parents=True)
    (tmp_path / "data/queue/queue.db").touch()
    settings = load(tmp_path, 'data_dir = "data"')
    assert find_obstacles(settings, settings) == []
    forbid_writing(monkeypatch, tmp_path / name)
    assert find_obstacles(settings, settings) == [f"the node's user cannot write to {tmp_path / name}"]


def test_a_data_folder_that_cannot_be_created_counts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    settings = load(tmp_path, 'data_dir = "new/data"')
    forbid_writing(monkeypatch, tmp_path)
    assert find_obstacles(settings, settings) == [f"the node's user cannot write to {tmp_path}"]


async def test_an_obstacle_is_shown_from_the_second_check_until_it_is_gone(
    tmp_path: Path, taken: socket.socket
) -> None:
    running = load(tmp_path)
    wanted = load(tmp_path, f'[metrics]\nlisten = "127.0.0.1:{taken.getsockname()[1]}"')
    problems = Problems()
    watch = ObstacleWatch(lambda: running, lambda: wanted, problems)
    await watch.check()
    assert problems.current() == [], "another worker may just have reloaded"
    await watch.check()
    (problem,) = problems.current()
    assert (problem.cause, problem.text[:43]) == ("would-not-start", "the next start would fail: cannot listen on")
    taken.close()
    await watch.check()
    assert problems.current() == []


def test_a_lack_of_file_descriptors_is_no_obstacle(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(*_: object) -> None:
        raise OSError(errno.EMFILE, os.strerror(errno.EMFILE))

    (tmp_path / "data").mkdir()
    settings = load(tmp_path, 'data_dir = "data"')
    monkeypatch.setattr(Path, "glob", fail)
    assert find_obstacles(settings, settings) == []
