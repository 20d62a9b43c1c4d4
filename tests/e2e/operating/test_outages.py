"""Real nodes remember an outage over their restarts, and the call and `report` merge what they saw."""

import grpc

from smtpmesh.admin.v1 import admin_pb2 as pb
from smtpmesh.admin.v1.admin_pb2_grpc import AdminStub
from tests.support.processes.provider_faults import send
from tests.support.processes.scene import wait_until


def list_outages(cluster):
    with grpc.insecure_channel(f"unix:{cluster.folder}/mx1/admin.sock") as channel:
        return AdminStub(channel).ListOutages(pb.ListOutagesRequest(), timeout=30)


def find_outage(cluster):
    return next((it for it in list_outages(cluster).outages if it.subject == "host:main"), pb.Outage())


def test_an_outage_that_two_nodes_saw_is_one_entry_after_their_restarts(smtp_cluster):
    nodes = smtp_cluster.nodes.values()

    def has_counted_mail():
        for node in nodes:
            send(node.address)
            smtp_cluster.wait_for(provider="second")
        outage = find_outage(smtp_cluster)
        return outage.seen_by == ["mx1", "mx2"] and outage.meanwhile

    smtp_cluster.provider("main").kill()
    wait_until(has_counted_mail, 60, "both nodes see the outage")
    smtp_cluster.provider("main").recover()
    wait_until(lambda: find_outage(smtp_cluster).ended, 60, "the outage ends")
    for node in nodes:
        node.stop()
        node.restart()
    wait_until(lambda: list_outages(smtp_cluster).nodes == ["mx1", "mx2"], 60, "the nodes meet")
    report = smtp_cluster.node().run("report").stdout
    (entry,) = [part for part in report.split("\n\n") if "what  provider main was down for" in part]
    assert "seen by mx1, mx2" in entry
    assert "second took" in entry
    smtp_cluster.node("mx2").kill()
    assert list(list_outages(smtp_cluster).missing) == ["mx2"]
