"""Mail whose failure nobody can be told of is a note in `health`."""

import pytest

from smtp_edge.simulation import HostReply


@pytest.mark.slow
def test_a_bounce_that_cannot_be_delivered_is_a_note(mesh):
    mesh.host("out", replies=[HostReply("550 5.1.1 No such user", "rcpt", recipient="dead*")])
    mesh.relay("a", exits=["out"])
    mesh.send("a", "dead@example.net", sender="dead.noreply@example.org")
    mesh.load("a", 1, sender="dead.noreply@example.org")
    (note,) = mesh.run(20).health(notes=True)
    assert (note.cause, note.level) == ("bounce-held", 0)
    assert note.text.startswith("1 held because mail has failed")
