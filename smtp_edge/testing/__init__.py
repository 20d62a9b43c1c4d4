"""Runs real nodes and stand-ins for their providers on loopback, for the fixture `smtp_cluster` and the demo.

    cluster                 the processes of one cluster, with `process`, `forks`, `ports` and `admin_calls`
    stand_in                the server in place of a provider, with `faults`, `fault_mark`, `records` and `service_rate`
    cluster_file            reads a team's cluster.toml for a test, with `allowed`, `local_tables` and `sink_roles`
    fixture                 what only the fixture and the sandbox need

The names below are public. Importing them imports neither `router` nor `gossip`.
"""

from smtp_edge.testing.errors import ClusterError, FailoverWarning, LeftOutWarning
from smtp_edge.testing.faults import HostReply
from smtp_edge.testing.fixture.smtp_cluster import Node, Provider, SmtpCluster
from smtp_edge.testing.fixture.values import Address, Mail, RouteRow

__all__ = [
    "Address",
    "ClusterError",
    "FailoverWarning",
    "HostReply",
    "LeftOutWarning",
    "Mail",
    "Node",
    "Provider",
    "RouteRow",
    "SmtpCluster",
]
