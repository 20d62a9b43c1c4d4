"""`simulate`: run a cluster in virtual time and let parts of it fail."""

from __future__ import annotations

import json
from pathlib import Path
from typing import TYPE_CHECKING, Any, NoReturn

import click

from smtp_edge.cli.watch.what_if import Rate

if TYPE_CHECKING:
    from smtp_edge.simulation.scenario import MeshFile

EXIT_NOT_DONE = 1
EXIT_BAD_CONFIGURATION = 78


@click.command()
@click.argument("mesh", type=click.Path(path_type=Path, dir_okay=False), required=False)
@click.option(
    "--from-live",
    "live",
    metavar="ADDRESS",
    help="Simulate a running cluster, as a node's admin service describes it (unix:PATH or HOST:PORT).",
)
@click.option(
    "--config",
    type=click.Path(path_type=Path, dir_okay=False),
    default=Path("node.toml"),
    show_default=True,
    help="With --from-live HOST:PORT: the configuration that names the certificates to use.",
)
@click.option(
    "--load", "load_mps", type=Rate(), help="With --from-live: mail that clients submit. [default: as much as now]"
)
@click.option(
    "--write",
    type=click.Path(path_type=Path, dir_okay=False),
    help="With --from-live: write the cluster to a file that you can edit and simulate later.",
)
@click.option(
    "--scenario", type=click.Path(path_type=Path, dir_okay=False), help="File that says what fails, and when."
)
@click.option(
    "--duration", type=click.FloatRange(min=0.1), help="Virtual seconds to simulate. [default: duration_s of the file]"
)
@click.option("--seed", type=int, help="Seed of the random numbers. [default: seed of the file]")
@click.option(
    "--plot", "plots", type=click.Path(path_type=Path, dir_okay=False), multiple=True,
    help="Write a chart (.png, .svg) or a page (.html). Can be repeated.",
)  # fmt: skip
@click.option("--json", "as_json", is_flag=True, help="Print JSON instead of the timeline.")
def simulate(
    mesh: Path | None,
    live: str | None,
    config: Path,
    load_mps: float | None,
    write: Path | None,
    scenario: Path | None,
    duration: float | None,
    seed: int | None,
    plots: tuple[Path, ...],
    as_json: bool,
) -> None:
    """Simulate a cluster and its failures in virtual time.

    MESH is a TOML file of smart hosts, relays, links and loads. Every message is accounted for; the exit code is 1 if
    one was lost. The same files and seed give the same run.
    """
    if (mesh is None) == (live is None):
        raise click.UsageError("name what to simulate: a file MESH, or --from-live ADDRESS")
    if live is None and (load_mps is not None or write is not None):
        raise click.UsageError("--load and --write need --from-live; a file has its own loads")
    from msgspec.structs import replace

    from smtp_edge.config.load import ConfigurationError
    from smtp_edge.simulation import MeshError
    from smtp_edge.simulation.plot import PlotError, check_plots, save
    from smtp_edge.simulation.report import PLOT_WINDOW_S, build_report, render
    from smtp_edge.simulation.scenario import ScenarioFile, build, load_mesh, load_scenario

    if plots:
        try:
            check_plots(plots)
        except PlotError as error:
            _fail(str(error), EXIT_NOT_DONE)
    try:
        topology, events = (load_mesh(mesh), ()) if mesh is not None else _take(live or "", config, load_mps, write)
        story = load_scenario(scenario) if scenario is not None else ScenarioFile()
        built = build(topology, replace(story, event=(*events, *story.event)), seed=seed)
    except (ConfigurationError, MeshError) as error:
        _fail(str(error), EXIT_BAD_CONFIGURATION)
    with built:
        try:
            built.run(duration if duration is not None else topology.duration_s)
        except MeshError as error:
            _fail(str(error), EXIT_BAD_CONFIGURATION)
        report = build_report(built)
    click.echo(json.dumps(report.values()) if as_json else render(report))
    title = " + ".join(file.stem for file in (mesh or Path("live"), scenario) if file is not None)
    for path in plots:
        try:
            save(build_report(built, PLOT_WINDOW_S), path, title, render(report))
        except OSError as error:
            _fail(f"{path}: {error.strerror}", EXIT_NOT_DONE)
    if report.lost > report.destroyed:
        _fail(f"{report.lost - report.destroyed} messages were lost: this is a bug of smtpmesh", EXIT_NOT_DONE)


def _take(address: str, config: Path, load_mps: float | None, write: Path | None) -> tuple[MeshFile, tuple[Any, ...]]:
    """A running cluster, and what is down in it."""
    from smtp_edge.admin.client import CallError, UnreachableError
    from smtp_edge.cli.shared.common import EXIT_UNREACHABLE
    from smtp_edge.cli.shared.endpoints import open_client
    from smtp_edge.simulation.live import LiveError, read_live, write_toml

    try:
        with open_client(config, address, hint="--from-live") as client:
            nodes, links = client.call("ListNodes", {}), client.call("ListLinks", {})
        found = read_live(nodes, links, load_mps)
        if write is not None:
            write.write_text(write_toml(found), "utf-8")
    except UnreachableError as error:
        _fail(str(error), EXIT_UNREACHABLE)
    except (CallError, LiveError) as error:
        _fail(str(error), EXIT_NOT_DONE)
    except OSError as error:
        _fail(f"{write}: {error.strerror}", EXIT_NOT_DONE)
    click.echo(f"taken from {address}: {found.summary()}", err=True)
    click.echo(found.assumptions(), err=True)
    return found.mesh, found.events


def _fail(text: str, code: int) -> NoReturn:
    click.echo("\n".join(f"smtpmesh: {line}" for line in text.splitlines()), err=True)
    raise SystemExit(code)
