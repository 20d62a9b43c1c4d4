"""The rows of `bench scorecard`. As a program, it plays some of them with the smtpmesh that Python finds first.

It reads a JSON list of pairs of a row and a seed, and saves their figures for the source in the folder that its
argument names. A row that this simulator lacks a feature for gets None.
"""

import hashlib
import inspect
import itertools
import json
import math
import statistics
import sys
from collections.abc import Callable, Iterable, Iterator
from dataclasses import fields, is_dataclass, replace
from functools import partial
from pathlib import Path

from smtp_edge.simulation import Mesh
from tests.bench.lab import rule_scenarios
from tests.bench.lab.figures import percentile
from tests.bench.lab.rule_figures import measure
from tests.bench.lab.saved_runs import SavedRuns
from tests.laws.drawing import draw_setup
from tests.laws.playing import DRAIN_MAX_S, play
from tests.laws.setups import COMMON_SENDER, NODES, TAGGED_SENDER, Fault, Habit, Lines, Provider, Setup, Stream, Trouble

BENCH = "scorecard"
HEALTH_EVERY_S = 5
LAYOUTS = {"alone": None, "backup": "backup", "two_costs": "costlier"}
"""The tier of the second provider, if there is one."""
HABITS = (Habit.SLOW_TAIL, Habit.SLOW_EHLO, Habit.SLOW_RCPT, Habit.SHORT_SESSIONS)
UNRELIABLE = (Habit.DEFERS_SOME, Habit.HANGS_SOME, Habit.CATCHES_SOME, Habit.LOSES_REPLIES)
BAD_MAIL = {
    "slow_domain": (Habit.SLOW_DOMAIN, COMMON_SENDER),
    "unknown_words": (Habit.CANNOT_PARSE, COMMON_SENDER),
    "tagged_sender": (Habit.CANNOT_PARSE, TAGGED_SENDER),
}
"""For each day with a newsletter that goes wrong, the habit of the main provider and the newsletter's sender."""
LONG_DAY_S = 300
DRAWN = "drawn/"
"""Begins the name of a row whose set-up is drawn from the number that follows."""

Figures = dict[str, float]


def build_setup(layout: str, preset: str, day: str, node_count: int) -> Setup:
    """Return a set-up as users have it. The mail for Microsoft 365 is lighter, because its rate is low."""
    providers = [Provider("main", preset=preset, reply_s=0.3)]
    if tier := LAYOUTS[layout]:
        providers.append(Provider("spare", tier, reply_s=0.3))
    rate_mps = 0.2 if preset == "m365" else 1.0
    mail_s = 90 if day == "hang" else 45
    usual = Stream("news", 25 * rate_mps, 5, 10) if day == "newsletter" else Stream("shop", rate_mps, 0, mail_s)
    codes = Stream("codes", 0.2, 0, mail_s)
    faults = [Fault(Trouble.HANGS, 10, 70, "main", stage="dot", stays_dead=True)] if day == "hang" else []
    return Setup(NODES[:node_count], tuple(providers), (usual, codes), tuple(faults))


def add_habit(setup: Setup, habit: Habit) -> Setup:
    main, *others = setup.providers
    return replace(setup, providers=(replace(main, habits=(habit,)), *others))


def build_long_day(tier: str, faults: tuple[Fault, ...] = ()) -> Setup:
    """Return a set-up with two providers that lasts long enough for their scores to matter."""
    providers = (Provider("main", reply_s=0.3), Provider("second", tier, reply_s=0.3))
    return Setup(NODES, providers, (Stream("shop", 0.8, 0, LONG_DAY_S), Stream("codes", 0.2, 0, LONG_DAY_S)), faults)


def list_unreliable_days() -> Iterator[tuple[str, Setup]]:
    """Yield the rows in which the main provider fails now and then."""
    for tier in ("equal", "costlier"):
        for habit in UNRELIABLE:
            yield f"{tier}/plain/{habit.name.lower()}/3", add_habit(build_long_day(tier), habit)
        for day, trouble in (("flaps", Trouble.SILENT), ("hangs_again", Trouble.HANGS)):
            faults = tuple(Fault(trouble, at, at + 20, "main", stage="rcpt") for at in range(10, LONG_DAY_S, 100))
            yield f"{tier}/plain/{day}/3", build_long_day(tier, faults)


def list_days_of_bad_mail() -> Iterator[tuple[str, Setup]]:
    """Yield the rows in which the main provider takes all mail but a newsletter."""
    for layout, day, node_count in itertools.product(("alone", "backup"), BAD_MAIL, (1, 3)):
        habit, sender = BAD_MAIL[day]
        setup = add_habit(build_setup(layout, "plain", "healthy", node_count), habit)
        streams = (*setup.streams, Stream("news", 8, 5, 10, sender=sender))
        yield f"{layout}/plain/{day}/{node_count}", replace(setup, streams=streams, has_one_sender=True)


def list_days_on_narrow_lines() -> Iterator[tuple[str, Setup]]:
    """Yield the rows in which attachments need twice the bandwidth that the uplink of their node has."""
    streams = (Stream("shop", 1, 0, 30, "a"), Stream("codes", 0.2, 0, 45, "a"))
    for layout, node_count in (("alone", 1), ("two_costs", 1), ("alone", 3)):
        setup = build_setup(layout, "plain", "healthy", node_count)
        lines = Lines((2, 5, 20), peers_mbps=5, attachment_bytes=1_200_000, attachment_share=0.4)
        yield f"{layout}/plain/narrow_uplink/{node_count}", replace(setup, streams=streams, lines=lines)


def measure_setup(setup: Setup, seed: int) -> Figures:
    """Play a set-up, and return its figures. A message that has not arrived counts with its age."""
    is_unhealthy = []

    def check_health(mesh: Mesh) -> None:
        if mesh.now >= HEALTH_EVERY_S * (len(is_unhealthy) + 1):
            is_unhealthy.append(bool(mesh.health()))

    run = play(setup, seed, each_second=check_health)
    mesh = run.mesh
    figures = {}
    for kind in ("urgent", "other"):
        messages = [message for message in run.names if (message.stream.name == "codes") == (kind == "urgent")]
        delays_s = [min(run.delay_s(message), mesh.now - message.at) for message in messages]
        figures[f"{kind} mean delay"] = statistics.mean(delays_s)
        figures[f"{kind} p95 delay"] = percentile(delays_s, 0.95)
    ended_at = mesh.now if mesh.queued else max(mesh.ledger.arrived.values(), default=math.inf)
    return figures | {
        "throughput": mesh.delivered / ended_at,
        "bounces": mesh.bounced,
        "duplicates": mesh.doubled,
        "refusals": sum(mesh.throttled(provider.name) for provider in setup.providers),
        "costly share": sum(mesh.shares().get(item.name, 0.0) for item in setup.providers if item.tier != "equal"),
        "seconds not OK": HEALTH_EVERY_S * sum(is_unhealthy),
    }


def measure_drawn(number: int, seed: int) -> Figures:
    """Play a drawn set-up. A message that has not arrived counts with its age at the latest end of the run."""
    setup = draw_setup(number)
    run = play(setup, seed)
    end = max(item.until for item in (*setup.streams, *setup.faults)) + DRAIN_MAX_S
    delays_s = [min(run.delay_s(message), end - message.at) for message in run.names]
    return {
        "mean delay": statistics.mean(delays_s),
        "p95 delay": percentile(delays_s, 0.95),
        "bounces": run.mesh.bounced,
        "duplicates": run.mesh.doubled,
    }


def list_rows() -> dict[str, Callable[[int], Figures]]:
    """Return each row by its name, as a function of the seed."""
    rows = {
        name: partial(measure, function)
        for name, function in inspect.getmembers(rule_scenarios, inspect.isfunction)
        if function.__annotations__.get("return") is rule_scenarios.Span
    }
    for keys in itertools.product(LAYOUTS, ("plain", "ses", "m365"), ("healthy", "newsletter", "hang"), (1, 3)):
        rows["/".join(map(str, keys))] = partial(measure_setup, build_setup(*keys))
    for layout, habit in itertools.product(("alone", "backup"), HABITS):
        setup = add_habit(build_setup(layout, "plain", "healthy", 1), habit)
        rows[f"{layout}/plain/{habit.name.lower()}/1"] = partial(measure_setup, setup)
    for name, setup in (*list_unreliable_days(), *list_days_of_bad_mail(), *list_days_on_narrow_lines()):
        rows[name] = partial(measure_setup, setup)
    return rows


def play_row(row: str, seed: int) -> Figures | None:
    """Return the figures of a row, or None if `Mesh` lacks a method or an argument that the row needs."""
    try:
        return measure_drawn(int(row.removeprefix(DRAWN)), seed) if row.startswith(DRAWN) else list_rows()[row](seed)
    except AttributeError as error:
        if not isinstance(error.obj, Mesh):
            raise
    except TypeError as error:
        if "unexpected keyword argument" not in str(error):
            raise
    return None


def compute_row_digests(rows: Iterable[str]) -> dict[str, str]:
    """Return a digest of each row's set-up. It stays the same when set-ups get a further field with a default."""
    chosen = list_rows()
    digests = {}
    for row in rows:
        setup = draw_setup(int(row.removeprefix(DRAWN))) if row.startswith(DRAWN) else chosen[row].args[0]
        text = inspect.getsource(setup) if callable(setup) else repr(_leave_out_defaults(setup))
        digests[row] = hashlib.sha256(text.encode()).hexdigest()[:12]
    return digests


def _leave_out_defaults(value: object) -> object:
    if is_dataclass(value):
        items = ((field, getattr(value, field.name)) for field in fields(value))
        return {field.name: _leave_out_defaults(item) for field, item in items if item != field.default}
    return [_leave_out_defaults(item) for item in value] if isinstance(value, tuple) else value


if __name__ == "__main__":
    for _ in SavedRuns(BENCH, Path(sys.argv[1])).play(play_row, list(map(tuple, json.load(sys.stdin)))):
        pass
