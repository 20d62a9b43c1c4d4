"""Makes admin calls at a simulated relay."""

from typing import Any

from smtp_edge.admin.calls.table import Calls
from smtp_edge.simulation import Mesh
from smtpmesh.admin.v1 import admin_pb2 as pb


def ask(mesh: Mesh, method: str, request: object) -> Any:
    """Make an admin call at the relay `a`."""
    relay, answers = mesh.relays["a"], list[Any]()

    async def answer() -> None:
        answers.append(await Calls(relay.node).answer(method, request, lambda: "ann"))

    relay.process.spawn(answer())
    assert mesh.run_until(lambda: bool(answers), 1)
    return answers[0]


def call(mesh, relay, method, request, **_):
    return mesh._runner.run(mesh.relays[relay].call(lambda node: Calls(node).answer(method, request, lambda: "ann")))


def ask_for(mesh, method, relay="a", **fields):
    return call(mesh, relay, method, getattr(pb, f"{method}Request")(**fields))


def explain_last(mesh):
    return ask_for(mesh, "Why", queue_id=ask_for(mesh, "GetQueue").deliveries[-1].queue_id).deliveries[0]
