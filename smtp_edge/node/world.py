"""Defines `World`: the clock, dice, disk and network of a node.

A node reaches its surroundings only through its world. `World()` is this machine. The simulator and the tests replace
some or all of the fields, and then run the same `Node`.
"""

import contextlib
import random
import secrets
import time
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path

from gossip.limited_file import read_limited
from gossip.linkstate import NodeId
from gossip.pki.identity import Identity, IdentityError, certificate_der, node_id_of
from gossip.transport.service import GossipService
from router.engine import RoutingEngine
from smtp_edge.base.monitoring.overload_monitor import Resources, read_machine
from smtp_edge.base.storage.spool import check_writable
from smtp_edge.config.settings import Settings
from smtp_edge.config.worker_files import find_folders
from smtp_edge.config.workers import Worker
from smtp_edge.core.dispatch.hops.targets import DeliveryTargets
from smtp_edge.core.queue.entry import utc_now
from smtp_edge.core.queue.sql.store import DatabaseStore
from smtp_edge.core.receive.inbound import Inbound
from smtp_edge.core.send.outbound import Outbound
from smtp_edge.features.notify.notifier import CallUrl
from smtp_edge.features.notify.urls import call_apprise
from smtp_edge.node.stores import create_store
from smtp_edge.setup.retired_workers import count_left
from smtp_edge.sinks.api import Sink
from smtp_edge.sinks.engine.mesh_router import MeshRouter


def read_node_ids(certificates: Iterable[Path]) -> Iterator[NodeId]:
    """Yield the node id in each certificate file that can be read."""
    for path in certificates:
        with contextlib.suppress(OSError, IdentityError):
            yield node_id_of(certificate_der(read_limited(path)))


def list_emptied_workers(settings: Settings, worker: Worker) -> list[NodeId]:
    """Return the removed workers of this machine that hold no mail, and so are not started. Blocks; raises OSError."""
    folders = find_folders(worker.shared_dir(settings.node.data_dir))
    emptied = (number for number, folder in folders.items() if number > worker.count and not count_left(folder))
    return list(
        read_node_ids(worker.find_certificate(settings, number) for number in emptied if number != worker.number)
    )


def examine_machine(data_dir: Path) -> Resources:
    """Measure the disk of `data_dir` and the memory. Blocks.

    Raises OSError if the disk cannot be examined, or if the spool cannot be written. The queue's own commits would not
    reveal that, because only large mail needs the spool.
    """
    check_writable(data_dir / "queue")
    return read_machine(data_dir)


@dataclass(frozen=True, slots=True, kw_only=True)
class World:
    """The surroundings of one node. A replacement of a field takes the same arguments as the default."""

    now: Callable[[], float] = time.monotonic
    clock: Callable[[], datetime] = utc_now
    """Returns the time on the wall clock."""
    rng: Callable[[], random.Random] = random.Random
    """Returns a new generator of random numbers."""

    create_key: Callable[[], str] = secrets.token_hex
    """Returns a new secret key."""

    config_path: Path = Path("node.toml")
    """The file that a reload reads."""
    load_identity: Callable[[Path, Path, Path], Identity] = Identity.load
    read_node_ids: Callable[[Iterable[Path]], Iterable[NodeId]] = read_node_ids
    list_emptied_workers: Callable[[Settings, Worker], Iterable[NodeId]] = list_emptied_workers
    create_store: Callable[..., DatabaseStore] = create_store
    read_machine: Callable[[Path], Resources] = examine_machine
    """Returns the free space on the disk of a folder, and the memory in use."""

    inbound: type[Inbound] = Inbound
    outbound: type[Outbound] = Outbound
    targets: type[DeliveryTargets] = DeliveryTargets
    """Finds the address of each next hop."""
    gossip: type[GossipService] = GossipService
    """Builds the gossip, which also carries the calls between nodes."""
    call_url: CallUrl = call_apprise
    """Sends a notice to a URL of `[notify]`."""

    engine: type[RoutingEngine] = RoutingEngine
    router: Callable[[RoutingEngine, Callable[[], float]], Sink] = MeshRouter
    """Builds the sink that chooses next hops. Experiments replace it and `engine`, to compare and record decisions."""
