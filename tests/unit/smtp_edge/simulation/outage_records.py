"""Reads the outages of a simulated cluster, with times in the seconds of the mesh."""

from smtp_edge.admin.calls.table import Calls
from smtp_edge.admin.client.answers import NodeAnswer
from smtp_edge.admin.client.outages import merge_sightings
from smtp_edge.simulation import HostReply
from smtpmesh.admin.v1 import admin_pb2 as pb

PAUSED = HostReply("554 5.7.1 Sending paused for this account", at="dot")


def ask(mesh, method, request, relay="a"):
    return mesh._runner.run(mesh.relays[relay].call(lambda node: Calls(node).answer(method, request)))


def read_outages(mesh):
    """Return the merged outage logs of all relays, without the counts of mail."""
    request = pb.ListSightingsRequest(until_unix_s=1e10)
    outage_logs = [NodeAnswer(name, ask(mesh, "ListSightings", request, name)) for name in mesh.relays]
    start_s = mesh.relays["a"].node.world.clock().timestamp() - mesh.now
    merged = merge_sightings(outage_logs, start_s, start_s + mesh.now)
    for outage in merged.outages:
        outage.since_unix_s -= start_s
        outage.until_unix_s -= start_s
    return merged
