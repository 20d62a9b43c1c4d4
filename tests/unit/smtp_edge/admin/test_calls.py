"""The handlers of admin calls, called without gRPC."""

from pathlib import Path

import pytest

from smtp_edge.admin.calls.table import Calls, find_handler
from smtp_edge.admin.client.answers import CallError
from smtp_edge.admin.client.connection import METHODS
from smtpmesh.admin.v1 import admin_pb2 as pb
from tests.unit.smtp_edge.admin.views import FakeView, make_identity


@pytest.fixture
def calls(folder: Path) -> Calls:
    return Calls(FakeView(folder, make_identity(folder)))


async def test_a_call_is_answered_without_a_server(calls: Calls) -> None:
    status = await calls.answer("GetStatus", pb.GetStatusRequest())
    assert (status.name, status.uptime_s) == ("relay-a", 120)


async def test_a_change_is_made_only_for_an_operator(calls: Calls) -> None:
    request = pb.DrainNodeRequest()
    with pytest.raises(CallError) as caught:
        await calls.answer("DrainNode", request)
    assert caught.value.code == "PERMISSION_DENIED"
    assert (await calls.answer("DrainNode", request, lambda: "sue")).changed


async def test_an_error_of_the_node_becomes_a_status_code(calls: Calls) -> None:
    with pytest.raises(CallError, match="nobody") as caught:
        await calls.answer("ForgetNode", pb.ForgetNodeRequest(name="nobody"), lambda: "sue")
    assert caught.value.code == "NOT_FOUND"


@pytest.mark.parametrize("method", list(METHODS))
def test_only_calls_whose_names_ask_a_question_are_open_to_readers(method: str) -> None:
    asks = method.startswith(("Get", "List", "Watch", "Explain", "Search", "Wh"))
    assert find_handler(method).needs_operator is not asks


def test_a_function_that_is_not_declared_answers_no_call() -> None:
    with pytest.raises(LookupError, match="needs a function node_names"):
        find_handler("NodeNames")


@pytest.mark.parametrize(
    "method", [name for name, it in METHODS.items() if "command_id" in it.input_type.fields_by_name]
)
async def test_a_long_command_id_is_refused(calls: Calls, method: str) -> None:
    fields = {"hop": "host:a"} if method == "Pin" else {}
    request = getattr(pb, f"{method}Request")(command_id="x" * 301, **fields)
    with pytest.raises(CallError, match="300 characters at most") as caught:
        await calls.answer(method, request, lambda: "sue")
    assert caught.value.code == "INVALID_ARGUMENT"
