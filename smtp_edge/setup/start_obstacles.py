"""Warns while the machine would keep a running node from starting again, although its files have no mistake.

A node that has opened its queue goes on writing to it after the permissions have changed, and it listens on a new
address of `[gossip]` or `[metrics]` only after a restart. `next_start` looks for mistakes in the files themselves.
"""

import asyncio
import os
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path

from smtp_edge.base.monitoring.causes import Cause
from smtp_edge.base.monitoring.problems import Problems
from smtp_edge.config.settings import Settings
from smtp_edge.config.values.endpoints import Endpoint
from smtp_edge.config.worker_files import find_folders, move_port
from smtp_edge.core.queue.folder.layout import DATABASE, LOCK, PARTS
from smtp_edge.core.receive.listeners.listen_address import ListenerError, demand_free
from smtp_edge.setup.file_watcher import CHECK_S


class ObstacleWatch:
    """Shows the first obstacle to the next start as a finding. Both functions return settings of the first worker."""

    def __init__(
        self, get_running: Callable[[], Settings], get_wanted: Callable[[], Settings], problems: Problems
    ) -> None:
        self._get_running = get_running
        self._get_wanted = get_wanted
        self._problems = problems
        self._seen: list[str] = []

    async def run(self) -> None:
        """Look for obstacles periodically, until cancelled."""
        while True:
            await asyncio.sleep(CHECK_S)
            await self.check()

    async def check(self) -> None:
        """Show an obstacle that two checks in a row have seen. During a reload, the node itself takes a new port."""
        found = await asyncio.to_thread(find_obstacles, self._get_running(), self._get_wanted())
        lasting = [obstacle for obstacle in found if obstacle in self._seen]
        self._seen = found
        if lasting:
            self._problems.show(Cause.WOULD_NOT_START, "", f"the next start would fail: {lasting[0]}")
        else:
            self._problems.clear(Cause.WOULD_NOT_START)


def find_obstacles(running: Settings, wanted: Settings) -> list[str]:
    """Return why this process's user could not start a node with `wanted` in place of the running one. This blocks."""
    paths = list_written_paths(wanted.node.data_dir.absolute())
    obstacles = [f"the node's user cannot write to {path}" for path in paths if not os.access(path, os.W_OK)]
    own_ports = {endpoint.port for endpoint in list_addresses(running)}
    for endpoint in list_addresses(wanted):
        if endpoint.port not in own_ports:
            try:
                demand_free(str(endpoint))
            except ListenerError as error:
                obstacles.append(str(error))
    return obstacles


def list_written_paths(data_dir: Path) -> list[Path]:
    """Return the existing folders and files that a start writes to, or the folder in which it creates `data_dir`."""
    if not os.path.exists(data_dir):
        return [next(folder for folder in data_dir.parents if os.path.exists(folder))]
    folders = [data_dir]
    with suppress(OSError):  # such as a lack of file descriptors, which says nothing about the next start
        folders += find_folders(data_dir).values()
    paths = []
    for folder in folders:
        queue = folder / "queue"
        paths += [folder, queue, queue / LOCK, *(queue / f"{DATABASE}{part}" for part in PARTS)]
    return [path for path in paths if os.path.exists(path)]


def list_addresses(settings: Settings) -> Iterator[Endpoint]:
    """Yield the network addresses with a fixed port on which the workers of a node listen."""
    addresses = [listener.listen for listener in settings.listener]
    for section in (settings.gossip, settings.mesh, settings.admin, settings.metrics):
        if not section.listen.startswith("unix:"):
            addresses += [move_port(section.listen, ahead) for ahead in range(settings.node.workers)]
    for address in addresses:
        endpoint = Endpoint.find(address)
        if endpoint is not None and endpoint.port:
            yield endpoint
