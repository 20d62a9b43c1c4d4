"""The `notify` command, which tests the targets of `[notify]`."""

import sys

import click

from smtp_edge.admin.client.answers import list_values
from smtp_edge.cli.shared.all_nodes import CALL_ONE, Caller, show_answers
from smtp_edge.cli.shared.common import EXIT_NOT_DONE, read_option
lazy from smtpmesh.admin.v1 import admin_pb2 as pb

TIMEOUT_S = 180.0
"""Enough for the node to give up on all targets."""


@click.group("notify")
def notify() -> None:
    """Test the notices that tell people of warnings."""


@notify.command("test")
@CALL_ONE
def send_test(caller: Caller) -> None:
    """Have the node send a test notice to each target of [notify].

    The command fails unless all targets take it.
    """
    ask = caller.ask_cluster if read_option("--node") else caller.ask_first
    answers = ask(lambda client: client.SendTestNotice(pb.SendTestNoticeRequest(), timeout=TIMEOUT_S))
    show_answers(answers, caller.as_json, _show_targets)
    if any(target.failure for answer in list_values(answers) for target in answer.targets):
        sys.exit(EXIT_NOT_DONE)


def _show_targets(answer: pb.SendTestNoticeResponse) -> str:
    return "\n".join(
        f"not sent to {target.name}: {target.failure}" if target.failure else f"sent to {target.name}"
        for target in answer.targets
    )
