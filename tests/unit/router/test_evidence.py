"""What a failure at a smart host still says, after time has passed and other nodes have tried the host."""

import math

import pytest

from router.decision import Hop, HopState
from router.health.evidence import Evidence, Standing, Word
from router.health.faults import Fault, FaultKind, Proof, Scope

PROOF = Proof(Hop.parse("host:main"), Scope.MAIL)
SILENCE = "." * 31


def play(story, *, is_awaited=False, **details):
    """Return the standing after a step each 10 s: `x` this node fails, `X` another one fails, `+` that one succeeds."""
    evidence = Evidence()
    last = dict.fromkeys("xX+", -math.inf)
    for number, step in enumerate(story):
        last[step] = 10 * number
        if "x" in story[: number + 1]:
            evidence.follow([Fault(FaultKind.DEFERS_ALL, PROOF, HopState.REFUSING, "", last["x"], **details)])
            (episode,) = evidence.episodes.values()
            episode.is_awaited = is_awaited
            episode.weigh({"other": Word(last["X"], last["+"])}, 10 * number)
    return evidence.get_standing(Fault(FaultKind.DEFERS_ALL, PROOF, HopState.REFUSING, "", last["x"]))


@pytest.mark.parametrize(
    ("story", "details", "standing"),
    [
        ("+x..", {}, Standing.CURRENT),
        ("x+", {}, Standing.OVER),
        ("x+X", {}, Standing.OVER),
        ("x+x", {}, Standing.CURRENT),
        ("x+x+", {}, Standing.OWN),
        ("x+x+x", {}, Standing.OWN),
        ("x+x+X", {}, Standing.CURRENT),
        ("x+xX+", {}, Standing.OVER),
        (f"x+{SILENCE}x+", {}, Standing.OVER),
        (f"x+x+{SILENCE}", {}, Standing.UNTESTED),
        (f"x{SILENCE}", {}, Standing.UNTESTED),
        (f"x{SILENCE}+", {}, Standing.OVER),
        (f"x{SILENCE}x", {}, Standing.CURRENT),
        (f"x{'.' * 20}X{'.' * 20}", {}, Standing.CURRENT),
        (f"x{SILENCE}", {"is_awaited": True}, Standing.CURRENT),
        ("x+", {"is_awaited": True}, Standing.CURRENT),
        ("x+", {"blames_address": True}, Standing.OWN),
        (f"X{SILENCE}x", {"is_first_hand": False}, Standing.UNTESTED),
        (f"x+{SILENCE}", {"is_probed": True}, Standing.CURRENT),
        ("x+x", {"is_probed": True}, Standing.OWN),
    ],
)
def test_the_standing_follows_the_newest_evidence(story, details, standing):
    assert play(story, **details) is standing
