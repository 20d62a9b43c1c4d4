"""Plays a plan of `bench lines` in the simulator, and records how the bytes of a simulated mesh move."""

import itertools
import math
from collections import Counter
from collections.abc import Iterator

from smtp_edge.config.settings import QueueSettings
from smtp_edge.simulation import Mesh
from smtp_edge.simulation.traffic import Upload
from tests.bench.lab.lines import plans
from tests.bench.lab.lines.plans import BRANCH, INTERNET, LinePlan, Observation, Progress
from tests.bench.lab.meshes import Way

STEP_S = 0.1
"""The time between two looks at the running uploads."""
LATENCY_S = 0.001
SUBMISSION_S = 0.5
"""The time in which clients submit the backlog."""
DRAIN_S = 90


class UploadLog:
    """Runs a mesh, and records the progress of its uploads. Mail on links without a bandwidth may have none."""

    def __init__(self, mesh: Mesh) -> None:
        self._mesh = mesh.run(0)
        topology = mesh._topology
        ways = itertools.product(topology.relays, topology.list_hops())
        self._ways = {topology.link(*way).line: way for way in ways}
        self._progress: dict[Upload, list[Progress]] = {}
        self._counted_bytes: dict[Upload, int] = {}
        """What `_progress` has of each upload that may still move."""
        traffic = next(iter(mesh.relays.values())).traffic
        start = traffic.start

        def record_and_start(upload: Upload) -> None:
            self._progress[upload] = []
            self._counted_bytes[upload] = 0
            start(upload)

        traffic.start = record_and_start

    def run(self, duration_s: float) -> None:
        for _ in range(round(duration_s / STEP_S)):
            self._mesh.run(STEP_S)
            for upload, counted_bytes in list(self._counted_bytes.items()):
                self._progress[upload].append(Progress(self._mesh.now, upload.passed_bytes - counted_bytes))
                self._counted_bytes[upload] = upload.passed_bytes
                if upload.is_done:
                    del self._counted_bytes[upload]

    def list_uploads(self) -> Iterator[tuple[Way, Upload]]:
        """Yield each upload with the ends of its link."""
        return ((self._ways[upload.passage.lines[0]], upload) for upload in self._progress)

    def list_arrivals(self, size_bytes_min: int = 0) -> list[Progress]:
        """Return the progress of the complete uploads to hosts."""
        hosts = self._mesh._topology.hosts
        complete = (upload for (_, there), upload in self.list_uploads() if there in hosts and upload.is_done)
        return [piece for upload in complete if upload.size_bytes >= size_bytes_min for piece in self._progress[upload]]


def play_simulated(plan: LinePlan, seed: int) -> Observation:
    """Play a plan as `real.play_real` does."""
    with Mesh(seed=seed, queue=QueueSettings(copies=1), sample_s=0) as mesh:
        _declare(mesh, plan)
        for number, size_bytes in enumerate(plan.sizes):
            at = SUBMISSION_S * number / len(plan.sizes)
            mesh.send(BRANCH, "backlog@example.net", size_bytes=size_bytes, at=at, sender=plans.BACKLOG_SENDER)
        light_times = [(number + 0.5) * plans.LIGHT_GAP_S + SUBMISSION_S for number in range(plans.LIGHT_COUNT)]
        for at in light_times:
            mesh.send(BRANCH, "light@example.net", size_bytes=plans.LIGHT_BYTES, at=at, sender=plans.LIGHT_SENDER)
        total = len(plan.sizes) + plans.LIGHT_COUNT
        log = UploadLog(mesh)
        while mesh.delivered < total and mesh.now < plans.SHAPED_S:
            log.run(1)
        _widen_lines(mesh)
        while mesh.delivered < total and mesh.now < plans.SHAPED_S + DRAIN_S:
            log.run(1)
        names = (f"{BRANCH}-{number}" for number in range(len(plan.sizes) + 1, total + 1))
        delays_s = [mesh.ledger.arrived.get(name, math.inf) - at for name, at in zip(names, light_times, strict=True)]
        carried_bytes = Counter(dict.fromkeys(plan.directions, 0))
        gateway_bytes = 0
        for (here, there), upload in log.list_uploads():
            carried_bytes[here, INTERNET if there in plan.hosts else there] += upload.passed_bytes
            if there in plan.hosts and here != BRANCH and upload.is_done:
                gateway_bytes += upload.size_bytes
        progress = log.list_arrivals(size_bytes_min=2 * plans.LIGHT_BYTES)
        return Observation(progress, delays_s, carried_bytes, gateway_bytes, total - mesh.delivered, mesh.doubled)


def _declare(mesh: Mesh, plan: LinePlan) -> None:
    for host in plan.hosts:
        mesh.host(host)
    for node in plan.nodes:
        exits = [host for host, gateways in plan.hosts.items() if node in gateways]
        mesh.relay(node, exits, no_direct_link=plan.list_unlinked(node))
        for host in exits:
            mesh.way(node, host, latency_s=LATENCY_S)
        for other in plan.list_unlinked(node):
            mesh.separate(node, other)
    for (here, there), rate in plan.directions.items():
        bandwidth_mbps = rate / plans.MBIT * plans.PAYLOAD_SHARE
        if there == INTERNET:
            mesh.uplink(here, bandwidth_mbps, to=list(plan.hosts))
        elif here != INTERNET:
            mesh.way(here, there, bandwidth_mbps=bandwidth_mbps, latency_s=LATENCY_S)


def _widen_lines(mesh: Mesh) -> None:
    topology = mesh._topology
    for way in itertools.product(topology.relays, topology.list_hops()):
        for line in topology.link(*way).lines:
            line.bandwidth_mbps *= 1000
