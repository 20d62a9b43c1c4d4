"""What `find` and `send --wait` say about mail that has passed through another node."""

import pytest

from smtp_edge.admin.client import fates
from smtp_edge.cli.mail import send
from smtpmesh.admin.v1 import admin_pb2 as pb

DOWN = "main (at node b) is down"


@pytest.mark.parametrize(
    ("last", "shown"), [("main hangs", f"{DOWN}; then main hangs"), ("", DOWN), ("main is down", DOWN)]
)
def test_a_row_has_the_causes_of_all_nodes_once(last, shown):
    causes = [("passed", DOWN), ("passed", ""), ("delivered", last)]
    outcomes = [pb.MailOutcome(status=status, cause=cause, recipients=["ann@example.org"]) for status, cause in causes]
    fates._inherit_cause(outcomes)
    assert outcomes[-1].cause == shown


@pytest.mark.parametrize("prefix", ["", "c: "])
def test_a_transfer_is_shown_without_what_nodes_tell_each_other(prefix):
    text = f"{prefix}relayed to peer:b at noon: 250 2.0.0 Ok: queued as Q1; backlog default=1 room=2,0,1000"
    assert send._reword_transfer(text) == f"{prefix}relayed to node b at noon: 250 2.0.0 Ok: queued as Q1"
