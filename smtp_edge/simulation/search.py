"""Runs a simulation under random faults, and reduces a failing run to the fewest faults that still make it fail."""

import traceback
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass

from smtp_edge.simulation.faults.audit import InvariantError, Tally
from smtp_edge.simulation.faults.schedule import Fault, describe_schedule
from smtp_edge.simulation.mesh import Mesh
from smtp_edge.simulation.topology import MeshError

FRAMES_SHOWN = 6
"""How many of the innermost frames of a relay's exception a failed trial shows."""


@dataclass(frozen=True, slots=True)
class Trial:
    """The result of one simulation under random faults: the faults, and the invariant that they broke, if any."""

    faults: tuple[Fault, ...]
    broken: str
    """The short name of the broken invariant, or the type of an exception in a relay. Empty if all went well."""
    reason: str
    accepted: int
    doubled: int
    takeovers: int
    excused: Tally


@dataclass(frozen=True, slots=True)
class Experiment:
    """A repeatable simulation under random faults: a function `build` that creates the mesh, and the faults to use.

    `build` must return an identical new mesh each time. The other fields are arguments for `Mesh.play_faults`.
    """

    build: Callable[[], Mesh]
    count: int
    duration_s: float
    kinds: Sequence[str] = ()
    unhealed: int = 0

    def run(self, only: Collection[int] | None = None, show: Callable[[Mesh], None] | None = None) -> Trial:
        """Run a new mesh under the random faults that its seed selects, or only those numbered in `only`.

        `show` is called with the closed mesh if no invariant was broken. Raises MeshError.
        """
        broken = ""
        reason = ""
        mesh = self.build()
        try:
            with mesh:
                mesh.play_faults(self.count, self.duration_s, kinds=self.kinds, only=only, unhealed=self.unhealed)
        except MeshError:
            raise
        except InvariantError as error:
            broken = error.invariant
            reason = str(error)
        except Exception as error:
            frames = "".join(traceback.format_tb(error.__traceback__, limit=-FRAMES_SHOWN))
            broken = type(error).__name__
            reason = f"{error!r} was raised at\n{frames.rstrip()}"
        if show is not None and not broken:
            show(mesh)
        takeovers = sum(relay.counters.takeovers for relay in mesh.relays.values())
        return Trial(tuple(mesh.played), broken, reason, mesh.accepted, mesh.doubled, takeovers, mesh.excused)

    def shrink(self, failed: Trial) -> Trial:
        """Return a run that breaks the same invariant, and in which no single fault can be left out."""
        while True:
            before = failed
            for fault in reversed(before.faults):
                trial = self.run([other.number for other in failed.faults if other != fault])
                failed = trial if trial.broken == failed.broken else failed
            if failed is before:
                return failed


def describe_failure(seed: int, trial: Trial, command: str) -> str:
    """Return the text for a failed run. `command` replays the whole schedule of the seed."""
    numbers = ",".join(str(fault.number) for fault in trial.faults) or "0"
    return f"seed {seed}: {trial.reason}\n{describe_schedule(trial.faults)}\nreplay: {command} --only {numbers}"
