"""The cause of a wait is stored once, beside the codes that programs read."""

from smtp_edge.admin.calls.table import Calls
from smtpmesh.admin.v1 import admin_pb2 as pb


def ask(mesh, method, **fields):
    request = getattr(pb, f"{method}Request")(**fields)
    return mesh._runner.run(mesh.relays["a"].call(lambda node: Calls(node).answer(method, request)))


def test_the_history_has_one_line_for_a_host_that_stays_dead(mesh):
    mesh.host("main")
    mesh.relay("a", exits=["main"])
    mesh.kill("main", at=1)
    mesh.load("a", 1, since=2, until=6, even=True)
    mesh.run(100)
    last = ask(mesh, "GetQueue").deliveries[-1]
    assert last.cause.startswith("main is down: ")
    assert last.last_reply == "hold: no path"
    history = ask(mesh, "GetMessage", queue_id=last.queue_id).history[1:]
    assert [(note.event, note.reply, note.detail) for note in history] == [("held", "hold: no path", last.cause)]
    mesh.restart("main")
    mesh.run(15)
    assert ask(mesh, "Why", queue_id=last.queue_id).deliveries[0].late == last.cause
