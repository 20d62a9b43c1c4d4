"""The `health` command, a monitoring plugin that exits with 0 (OK), 1 (WARNING), 2 (CRITICAL) or 3 (UNKNOWN)."""

from __future__ import annotations

import json
import sys
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import NoReturn

import click

from smtp_edge.admin.client.health import (
    UNKNOWN,
    WORDS,
    Bounds,
    Finding,
    HealthReport,
    ask_node,
    is_full,
    judge_cluster,
    measure_all,
)
from smtp_edge.cli.shared.all_nodes import CALL_MANY, EVERYWHERE, LOCAL, NAMED, ask_cluster, read_option
from smtp_edge.cli.shared.common import Duration
from smtp_edge.cli.shared.tables import wrap

UNITS = {"oldest": "s", "headroom": "%", "accepted": "c", "relayed": "c"}
FINDING_BYTES_MAX = 400
TEXT_BYTES_MAX = 800
"""Most bytes of node names and findings in the status line. With the performance data it then stays below 1 KiB."""
NAMES_BYTES_MAX = 150


@click.command("health")
@click.option(
    "--warn-waiting",
    type=click.IntRange(0),
    metavar="COUNT",
    help="Report WARNING when at least this many deliveries wait.",
)
@click.option(
    "--crit-waiting",
    type=click.IntRange(0),
    metavar="COUNT",
    help="Report CRITICAL when at least this many deliveries wait.",
)
@click.option(
    "--warn-oldest",
    type=Duration(),
    default="1h",
    show_default=True,
    help="Report WARNING when the oldest delivery reaches this age (30m, 4h).",
)
@click.option(
    "--crit-oldest", type=Duration(), help="Report CRITICAL when the oldest delivery reaches this age (30m, 4h)."
)
@CALL_MANY
def health(
    warn_waiting: int | None,
    crit_waiting: int | None,
    warn_oldest: float | None,
    crit_oldest: float | None,
    config: Path,
    admin: str | None,
    as_json: bool,
) -> None:
    """Check the node's health, as a Nagios plugin does.

    Prints one line with the status and performance data, and below it any text to add to node.toml. The exit code is
    0 (OK), 1 (WARNING), 2 (CRITICAL) or 3 (UNKNOWN). This node is checked, and its routes, smart hosts and drains are
    compared with those of the others. With --everywhere, all nodes are checked. With --local, nothing is compared.
    """
    chosen = bool(read_option(NAMED) or read_option(EVERYWHERE))
    try:
        answers = ask_cluster(config, admin, lambda client: ask_node(client, fully=chosen or client.local))
    except SystemExit:  # the configuration was refused, and the reason has been printed
        sys.exit(UNKNOWN)
    bounds = Bounds(warn_waiting, crit_waiting, warn_oldest, crit_oldest)
    _end(judge_cluster(answers, bounds, compare=not read_option(LOCAL)), as_json=as_json)


def _end(report: HealthReport, *, as_json: bool) -> NoReturn:
    checked = [answer for answer in report.answers if answer.required or is_full(answer)]
    implied = checked[0].node if len(checked) == 1 else ""
    findings, notes = _name_nodes(report.findings, implied), _name_nodes(report.notes, implied)
    good = [answer.value for answer in checked if is_full(answer)]
    node, level, measured = ", ".join(one["GetStatus"].name for one in good), report.level, measure_all(good)
    if as_json:
        shown = [
            {"level": WORDS[finding.level], "text": _clean(finding.text, TEXT_BYTES_MAX)} | _show_advice(finding)
            for finding in findings
        ]
        whole = {"status": WORDS[level], "node": node, "findings": shown, "measured": measured}
        click.echo(json.dumps(whole | {"notes": [_clean(note.text, TEXT_BYTES_MAX) for note in notes]}, indent=2))
        sys.exit(level)
    node = _clean(node, NAMES_BYTES_MAX)
    waiting = measured.get("waiting", 0)
    text = _summarise(findings, TEXT_BYTES_MAX - len(node)) or f"{waiting:.0f} waiting, no problems"
    data = " ".join(f"{name}={value:.15g}{UNITS.get(name, '')}" for name, value in measured.items())
    click.echo(f"SMTPMESH {WORDS[level]} - {f'{node}: ' if node else ''}{text}{f' | {data}' if data else ''}")
    for advice in dict.fromkeys(finding.advice for finding in findings if finding.advice):
        click.echo(advice)
    for note in notes:
        click.echo(wrap(f"smtpmesh: {_clean(note.text, TEXT_BYTES_MAX)}"), err=True)
    sys.exit(level)


def _name_nodes(findings: Sequence[Finding], implied: str) -> list[Finding]:
    """Put the name of each finding's node before its text, unless that is `implied`, the only one checked."""
    return [one if one.node in ("", implied) else replace(one, text=f"{one.node}: {one.text}") for one in findings]


def _show_advice(finding: Finding) -> dict[str, str]:
    return {"advice": finding.advice} if finding.advice else {}


def _summarise(findings: list[Finding], bytes_max: int) -> str:
    """Join as many findings as fit into `bytes_max`, and say how many are left out.

    A bar is replaced, because monitoring systems take everything after it for performance data.
    """
    texts: list[str] = []
    for finding in findings:
        text = _clean(finding.text, FINDING_BYTES_MAX).replace("|", "/")
        if len("; ".join([*texts, text]).encode()) > bytes_max:
            return "; ".join([*texts, f"and {len(findings) - len(texts)} more (--json lists all)"])
        texts.append(text)
    return "; ".join(texts)


def _clean(text: str, bytes_max: int) -> str:
    """Make text, which may quote a remote server, one printable line of at most `bytes_max` bytes."""
    line = "".join(character if character.isprintable() else "?" for character in " ".join(text.split())).encode()
    return line.decode() if len(line) <= bytes_max else line[: bytes_max - 3].decode("utf-8", "ignore") + "..."
