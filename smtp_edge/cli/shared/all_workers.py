"""Commands that concern the whole machine ask every worker process of the node.

ask_all      one question to all; one answer, or one failure, from each
show_all     the same, printed one after another
find_holder  the worker that has a message
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import click

from smtp_edge.cli.shared.common import EXIT_NOT_DONE, EXIT_TRY_AGAIN, EXIT_UNREACHABLE, Renderer, to_json, to_json_of
from smtp_edge.cli.shared.endpoints import AdminEndpoint, find_endpoints

ABORTED = "ABORTED"
"""gRPC's status for what may be tried again."""


@dataclass(frozen=True, slots=True)
class WorkerAnswer:
    """What one worker answered, or why it did not."""

    name: str
    value: Any = None
    """None: it did not answer, and `trouble` says why."""
    trouble: str = ""
    code: int = 0
    """Exit code for this failure."""
    absent: bool = False
    """The worker answered that it does not have what was asked about."""
    worker: str = ""
    """Its name in JSON (`AdminEndpoint.worker`)."""


def ask_all(config: Path, admin: str | None, ask: Callable[[Any], Any]) -> list[WorkerAnswer]:
    """Call `ask` with a client of each worker."""
    return [ask_one(endpoint, ask) for endpoint in find_endpoints(config, admin)]


def ask_one(endpoint: AdminEndpoint, ask: Callable[[Any], Any]) -> WorkerAnswer:
    """Call `ask` with a client; errors are part of the answer."""
    from smtp_edge.admin.client import NOT_FOUND, CallError, UnreachableError

    def fail(error: Exception, code: int, *, absent: bool = False) -> WorkerAnswer:
        trouble = f"{endpoint.name}: {error}" if endpoint.name else str(error)
        return WorkerAnswer(endpoint.name, trouble=trouble, code=code, absent=absent)

    try:
        with endpoint.open() as client:
            return WorkerAnswer(endpoint.name, ask(client), worker=endpoint.worker)
    except UnreachableError as error:
        return fail(error, EXIT_UNREACHABLE)
    except CallError as error:
        code = EXIT_TRY_AGAIN if error.code == ABORTED else EXIT_NOT_DONE
        return fail(error, code, absent=error.code == NOT_FOUND)


def show_all(
    config: Path,
    admin: str | None,
    as_json: bool,
    method: str,
    request: dict[str, Any],
    render: Renderer,
    *,
    headings: bool = True,
) -> None:
    """Make one call to each worker and print the answers. `headings`: put the worker's name above each."""
    answers = ask_all(config, admin, lambda client: client.call(method, request))
    show_answers(answers, as_json, render, headings=headings)


def show_answers(answers: list[WorkerAnswer], as_json: bool, render: Renderer, *, headings: bool = True) -> None:
    """Print the answers, then the failures; if there are failures, the process ends."""
    good = [answer for answer in answers if answer.value is not None]
    if as_json:
        if good or len(answers) > 1:
            click.echo(to_json_of({answer.worker: answer.value for answer in good}, alone=len(answers) == 1))
    else:
        separator = "\n\n" if headings else "\n"
        shown = [
            f"{answer.name}:\n{render(answer.value)}" if headings and answer.name else render(answer.value)
            for answer in good
        ]
        if shown:
            click.echo(separator.join(shown))
    exit_on_failure(answers)


def exit_on_failure(answers: list[WorkerAnswer]) -> None:
    """If workers did not answer, print why and end the process."""
    failed = [answer for answer in answers if answer.trouble]
    for answer in failed:
        click.echo(f"smtpmesh: {answer.trouble}", err=True)
    if failed:
        sys.exit(max(answer.code for answer in failed))


def show_found(
    config: Path, admin: str | None, as_json: bool, method: str, request: dict[str, Any], render: Renderer
) -> None:
    """Print the answer of the worker that has what is asked for."""
    answer = find_holder(config, admin, method, request)[1]
    click.echo(to_json(answer) if as_json else render(answer))


def find_holder(config: Path, admin: str | None, method: str, request: dict[str, Any]) -> tuple[AdminEndpoint, Any]:
    """The worker that has what is asked for, and its answer; if none has it, the process ends."""
    endpoints, answers = find_endpoints(config, admin), []
    for endpoint in endpoints:
        answers.append(ask_one(endpoint, lambda client: client.call(method, request)))
        if answers[-1].value is not None:
            break
    if answers[-1].value is None:
        exit_on_failure(drop_absent(answers))
    return endpoints[len(answers) - 1], answers[-1].value


def drop_absent(answers: list[WorkerAnswer]) -> list[WorkerAnswer]:
    """Without the workers that do not have what was asked about; if that is all of them, one answer stays."""
    others = [answer for answer in answers if not answer.absent]
    first = answers[0]
    return others or [replace(first, trouble=first.trouble.removeprefix(f"{first.name}: "))]
