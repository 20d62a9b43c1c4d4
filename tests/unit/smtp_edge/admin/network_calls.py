"""Calls to an admin server over TCP and TLS, as from another machine."""

import socket

import grpc
import pytest

from gossip.pki.identity import Identity
from smtpmesh.admin.v1 import admin_pb2 as pb
from smtpmesh.admin.v1 import admin_pb2_grpc as pb_grpc
from tests.unit.smtp_edge.admin.views import Served
from tests.waiting import LIMIT_S


def port_of(served: Served) -> str:
    return served.address.rpartition(":")[2]


def network_address() -> str:
    """Return an address of this machine that is not loopback. No packet is sent."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        try:
            probe.connect(("192.0.2.1", 9))
        except OSError:
            pytest.skip("this machine has no address but loopback")
        return str(probe.getsockname()[0])


def call_over_tls(served: Served, caller: Identity | None) -> pb.GetStatusResponse:
    """Ask for the status. The caller trusts the cluster's authority and this node, so only the server can refuse."""
    own = served.view.identity
    credentials = grpc.ssl_channel_credentials(
        own.ca_pem, caller.key_pem if caller else None, caller.certificate_pem if caller else None
    )
    options = [("grpc.ssl_target_name_override", f"{own.node_id}.smtpmesh"), ("grpc.enable_http_proxy", 0)]
    with grpc.secure_channel(f"127.0.0.1:{port_of(served)}", credentials, options=options) as channel:
        answer: pb.GetStatusResponse = pb_grpc.AdminStub(channel).GetStatus(pb.GetStatusRequest(), timeout=LIMIT_S)
        return answer
