"""A warning or a stray traceback of a relay fails the test that has started it."""

from pathlib import Path

import pytest

from tests.support.processes.complaints import Complaints
from tests.support.processes.one_relay import one_relay, send


@pytest.mark.parametrize(
    ("mistake", "complaint"),
    [("socket", "ResourceWarning"), ("coroutine", "never awaited"), ("callback", "Exception in callback")],
)
def test_a_relay_that_complains_fails(folder: Path, complaints: Complaints, mistake: str, complaint: str) -> None:
    with one_relay(folder, '[[sink]]\nuse = "tests.e2e.support.faulty_sinks:Careless"\n') as (relay, _):
        complaints.check()
        assert send(relay, b"Subject: x\r\n\r\n", sender=f"{mistake}@demo.test")[0] == 250
    with pytest.raises(AssertionError, match=complaint):
        complaints.check()
