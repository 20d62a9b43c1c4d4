"""A running node or Postfix, and the processor time that its work and its commands cost."""

import contextlib
import math
import resource
import shutil
import subprocess
import time
from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from tests.bench.lab.relays import own, postfix
from tests.bench.lab.relays.contender import HOSTNAME, Contender, Place, RelayError
from tests.bench.lab.relays.process import Relay
from tests.conftest import find_command
from tests.support.processes.releases import from_release

START_S = 120.0
COMMAND_S = 600.0
LOOK_S = 0.25
LOOKS_MAX = 4000
IDLE_SHARE = 0.05
"""A relay is idle while it uses less than this share of a core."""


@dataclass
class Meter:
    """Adds up what one relay and its commands spend, under the names of the rows."""

    relay: Relay
    program: Sequence[str] = ()
    """The words that run `smtpmesh`. They are empty for Postfix."""
    costs_s: dict[str, float] = field(default_factory=dict)

    @property
    def home(self) -> Path:
        """The folder with the configuration."""
        return self.relay.folder / ("n" if self.program else "etc")

    @contextlib.contextmanager
    def row(self, name: str) -> Iterator[None]:
        """Count what the relay spends during the block. Clients and next hops do not count."""
        before_s = self.relay.spent_s()
        yield
        self.add(name, self.relay.spent_s() - before_s)

    def add(self, name: str, spent_s: float) -> None:
        self.costs_s[name] = self.costs_s.get(name, 0.0) + spent_s

    def run(self, *words: object, codes: Sequence[int] = (0,)) -> tuple[str, float]:
        """Return the output and the processor seconds of a command. Raises RelayError for another exit code."""
        command = [*self.program, *map(str, words)]
        command[0] = find_command(command[0]) or command[0]
        more = {"MAIL_CONFIG": str(self.home), "SMTPMESH_DROP": str(self.relay.folder / "drop")}
        before_s = _read_children_s()
        done = subprocess.run(
            command,
            cwd=self.home,
            env=own.environment() | more,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=COMMAND_S,
            check=False,
        )
        if done.returncode not in codes:
            raise RelayError(f"{words} has ended with {done.returncode}: {(done.stderr or done.stdout)[-500:]}")
        return done.stdout, _read_children_s() - before_s

    def time(self, name: str, *words: object, codes: Sequence[int] = (0,)) -> str:
        """Count a command together with the relay's work for it, and return its output."""
        with self.row(name):
            output, spent_s = self.run(*words, codes=codes)
        self.add(name, spent_s)
        return output

    def rest(self, quiet_s: float = LOOK_S) -> None:
        """Wait until the relay has been idle on average for some time. Raises RelayError.

        A node searches a long queue for stuck mail every few seconds, so single looks may never all find it idle.
        """
        look_count = math.ceil(quiet_s / LOOK_S)
        spent_s = deque([self.relay.spent_s()], maxlen=look_count + 1)
        for _ in range(LOOKS_MAX):
            time.sleep(LOOK_S)
            spent_s.append(self.relay.spent_s())
            if len(spent_s) > look_count and spent_s[-1] - spent_s[0] < IDLE_SHARE * look_count * LOOK_S:
                return
        raise RelayError("the relay does not come to rest")


def prepare_node(template: Path, folder: Path, more: str, listener: str = "", release: Path | None = None) -> Meter:
    """Set up a node with the keys in `template`, without starting it. `more` and `listener` are further TOML."""
    program = from_release(release, own.COMMAND) if release else own.COMMAND

    def prepare(place: Place) -> list[str]:
        home = shutil.copytree(template, place.folder / "n")
        values = {"tls": listener, "hostname": HOSTNAME, "port": place.port, "sink": place.sink, "more": more}
        (home / "node.toml").write_text(own.CONFIGURATION.format(**values))
        return [*program, "run", "--config", str(home / "node.toml")]

    return Meter(Relay(Contender("smtpmesh", lambda: "", prepare), folder, start_s=START_S), program)


def prepare_postfix(folder: Path, more: Mapping[str, str]) -> Meter:
    """Set up a tuned Postfix with further parameters, without starting it."""
    parameters = {**postfix.TUNED, "receive_override_options": "", "message_size_limit": "0", **more}
    contender = Contender("postfix", postfix.missing, lambda place: postfix.prepare(place, parameters))
    return Meter(Relay(contender, folder, start_s=START_S))


def _read_children_s() -> float:
    used = resource.getrusage(resource.RUSAGE_CHILDREN)
    return used.ru_utime + used.ru_stime
