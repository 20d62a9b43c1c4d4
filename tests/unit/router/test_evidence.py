"""What a failure at a smart host still says, after time has passed and other nodes have tried the host."""

import math

import pytest

from router.decision import Hop, HopState
from router.health.evidence import Evidence, FaultStatus, PeerReport
from router.health.faults import Fault, FaultId, FaultKind, Scope

PROOF = FaultId(Hop.parse("host:main"), Scope.MAIL)
SILENCE = "." * 31


def play(story, *, has_waiting_mail=False, **details):
    """Return the standing after a step each 10 s: `x` this node fails, `X` another one fails, `+` that one succeeds."""
    evidence = Evidence()
    last = dict.fromkeys("xX+", -math.inf)
    for number, step in enumerate(story):
        last[step] = 10 * number
        if "x" in story[: number + 1]:
            evidence.follow([Fault(FaultKind.DEFERS_ALL, PROOF, HopState.REFUSING, "", last["x"], **details)])
            (episode,) = evidence.episodes.values()
            episode.has_waiting_mail = has_waiting_mail
            episode.update_status({"other": PeerReport(last["X"], last["+"])}, 10 * number)
    return evidence.get_status(Fault(FaultKind.DEFERS_ALL, PROOF, HopState.REFUSING, "", last["x"]))


@pytest.mark.parametrize(
    ("story", "details", "status"),
    [
        ("+x..", {}, FaultStatus.CURRENT),
        ("x+", {}, FaultStatus.RESOLVED),
        ("x+X", {}, FaultStatus.RESOLVED),
        ("x+x", {}, FaultStatus.CURRENT),
        ("x+x+", {}, FaultStatus.LOCAL),
        ("x+x+x", {}, FaultStatus.LOCAL),
        ("x+x+X", {}, FaultStatus.CURRENT),
        ("x+xX+", {}, FaultStatus.RESOLVED),
        (f"x+{SILENCE}x+", {}, FaultStatus.RESOLVED),
        (f"x+x+{SILENCE}", {}, FaultStatus.STALE),
        (f"x{SILENCE}", {}, FaultStatus.STALE),
        (f"x{SILENCE}+", {}, FaultStatus.RESOLVED),
        (f"x{SILENCE}x", {}, FaultStatus.CURRENT),
        (f"x{'.' * 20}X{'.' * 20}", {}, FaultStatus.CURRENT),
        (f"x{SILENCE}", {"has_waiting_mail": True}, FaultStatus.CURRENT),
        ("x+", {"has_waiting_mail": True}, FaultStatus.CURRENT),
        ("x+", {"blames_address": True}, FaultStatus.LOCAL),
        (f"X{SILENCE}x", {"is_first_hand": False}, FaultStatus.STALE),
        (f"x+{SILENCE}", {"is_cleared_by_probe": True}, FaultStatus.CURRENT),
        ("x+x", {"is_cleared_by_probe": True}, FaultStatus.LOCAL),
    ],
)
def test_the_status_follows_the_newest_evidence(story, details, status):
    assert play(story, **details) is status
