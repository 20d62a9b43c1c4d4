"""Where a message's processor time goes: by thread, module and function.

    python3 deploy/run.py bench relay_profile [--mix 4k] [--count 20000] [--top 25] [--stored] [--flame FILE.svg]

First the node as it is: what each of its threads used, in the interpreter and in the kernel, and how often it had to
wait; a thread that waits thousands of times a second is one that waits for the interpreter's lock. Then a node under
the profiler (cProfile): how often the event loop's thread calls what for each message, and for how long. The profiler's
own cost is in those times, a third of a microsecond or so for each call: believe the calls, and the order of the times.
`--counts` prints only what neighbours on the machine do not change: the calls for each message, and the instructions of
all threads, for which a node runs some minutes under callgrind (Debian's package valgrind).
`--stored` turns cut-through off, so that each message is written to the queue as it is before a distant next hop.
`--flame` has py-spy (of your own: `pip install py-spy`) draw a flame graph of the first run.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import pstats
import shutil
import signal
import subprocess
import sys
import sysconfig
import time
from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from tests.bench.lab.figures import table
from tests.bench.lab.relays import callgrind, ground, load, own
from tests.bench.lab.relays.contender import Contender, Place, RelayError
from tests.bench.lab.relays.ground import TICKS_PER_S, Ground
from tests.bench.lab.relays.load import SESSIONS, LoadError, Mix, Sink, parse_mix, send
from tests.bench.lab.relays.process import PORT, SINK_PORT, Relay
from tests.bench.lab.relays.profiled import BEGIN_SIGNAL

PROFILED_SHARE = 0.3
"""Of the messages: under the profiler everything takes longer."""
DRAIN_S = 60.0
WARM_COUNT = 1000
COUNTED = 400
"""Messages whose instructions are counted."""
SELDOM = 0.5
"""What is called less often for a message belongs to timers, batches or the shutdown, and is not shown."""


@dataclass(frozen=True, slots=True)
class Thread:
    """What the kernel counted for one."""

    user_s: float = 0.0
    kernel_s: float = 0.0
    waits: int = 0

    def minus(self, before: Thread) -> Thread:
        """Since then."""
        return Thread(self.user_s - before.user_s, self.kernel_s - before.kernel_s, self.waits - before.waits)


@dataclass(frozen=True, slots=True)
class Function:
    """What the profiler counted for one, for each message."""

    module: str
    name: str
    calls: float
    own_us: float
    whole_us: float


def main() -> int:
    """Run it."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--mix", type=parse_mix, default=parse_mix("4k"))
    parser.add_argument("--count", type=int, default=20_000)
    parser.add_argument("--top", type=int, default=25)
    parser.add_argument("--flame", type=Path, help="a file for the flame graph")
    parser.add_argument("--counts", action="store_true", help="only calls and instructions for each message")
    parser.add_argument("--release", metavar="COMMIT", help="count the instructions of an earlier commit too")
    parser.add_argument("--stored", action="store_true", help="store each message instead of passing it through")
    parser.add_argument("--folder", type=Path, help="on the disk that is meant")
    arguments = parser.parse_args()
    node = own.build(more="[queue]\ncut_through = false" if arguments.stored else "")
    ground.enter()
    if reason := load.missing():
        sys.exit(f"nothing to measure with: {reason}")
    if arguments.flame is not None and shutil.which("py-spy") is None:
        sys.exit("--flame needs py-spy: pip install py-spy")
    try:
        with ground.folders(arguments.folder) as place:
            if not arguments.counts:
                print(look_at_threads(node, arguments.mix, arguments.count, place, arguments.flame), flush=True)
            functions = look_at_functions(node, arguments.mix, int(arguments.count * PROFILED_SHARE), place)
            if not arguments.counts:
                print(show_modules(functions, arguments.top))
                print(show_functions(functions, arguments.top))
            print(f"\nPython calls a message: {sum(function.calls for function in functions):.0f}", flush=True)
            ours = [function for function in functions if function.module.startswith(("smtp_edge", "router", "gossip"))]
            files = len({function.module for function in ours})
            print(f"of these in smtpmesh: {sum(function.calls for function in ours):.0f}, in {files} files", flush=True)
            if not arguments.counts or shutil.which("valgrind") is None:
                print("instructions a message: with --counts and valgrind (apt-get install valgrind)")
            else:
                for version in own.list_versions(lambda _: node, [1], arguments.release):
                    print(f"a message, {version.name}: {count_instructions(version, arguments.mix, place)}")
    except (RelayError, LoadError, OSError, subprocess.CalledProcessError) as error:
        sys.exit(str(error))
    return 0


# -- threads -----------------------------------------------------------------------------------------------------------


def look_at_threads(node: Contender, mix: Mix, count: int, place: Ground, flame: Path | None) -> str:
    """A node as it is."""
    with load.sink(SINK_PORT, place.memory) as sink, Relay(node, place.disk / "n") as relay:
        warm_up(mix, sink)
        pid = relay.pid
        before, began = read_threads(pid), time.monotonic()
        with drawing(pid, flame):
            send_through(mix, count, sink)
        took_s, after = time.monotonic() - began, read_threads(pid)
    used = {number: thread.minus(before.get(number, Thread())) for number, thread in after.items()}
    others = [thread for number, thread in used.items() if number != pid]
    rows = [["thread", "interpreter us", "kernel us", "waits"]]
    for name, threads in ("event loop", [used[pid]]), ("the others, the queue's writer above all", others):
        user_s, kernel_s = sum(one.user_s for one in threads), sum(one.kernel_s for one in threads)
        waits = sum(one.waits for one in threads)
        rows.append([name, f"{1e6 * user_s / count:.0f}", f"{1e6 * kernel_s / count:.0f}", f"{waits / count:.2f}"])
    return f"{mix.name}: {count / took_s:.0f} messages/s; for each of them:\n\n{table(rows)}\n"


def read_threads(pid: int) -> dict[int, Thread]:
    """Those of a process, by their ids."""
    return {int(folder.name): _read_thread(folder) for folder in Path(f"/proc/{pid}/task").iterdir()}


def _read_thread(folder: Path) -> Thread:
    fields = (folder / "stat").read_text().rpartition(")")[2].split()
    waits = next(line for line in (folder / "status").read_text().splitlines() if line.startswith("voluntary"))
    return Thread(int(fields[11]) / TICKS_PER_S, int(fields[12]) / TICKS_PER_S, int(waits.split()[1]))


@contextlib.contextmanager
def drawing(pid: int, flame: Path | None) -> Iterator[None]:
    """Have a flame graph drawn of what happens in the block."""
    if flame is None:
        yield
        return
    words = ["py-spy", "record", "--pid", str(pid), "--rate", "500", "--duration", "3600", "--output", str(flame)]
    with subprocess.Popen(words, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as process:
        try:
            yield
        finally:
            process.send_signal(signal.SIGINT)  # it draws what it has


# -- functions ---------------------------------------------------------------------------------------------------------


def look_at_functions(plain: Contender, mix: Mix, count: int, place: Ground) -> list[Function]:
    """A node under the profiler."""
    file = place.memory / "profile"

    def prepare(where: Place) -> list[str]:
        interpreter, *words = plain.prepare(where)
        return [interpreter, "-m", "tests.bench.lab.relays.profiled", str(file), *words[words.index("run") :]]

    node: Contender = replace(plain, prepare=prepare)
    with load.sink(SINK_PORT, place.memory) as sink, Relay(node, place.disk / "profiled") as relay:
        warm_up(mix, sink)
        os.kill(relay.pid, BEGIN_SIGNAL)
        send_through(mix, count, sink)
        relay.stop()
    return read_functions(file, count)


def read_functions(file: Path, count: int) -> list[Function]:
    """What is called for most messages, the longest first."""
    found = []
    for (path, line, name), (_, calls, own_s, whole_s, _) in pstats.Stats(str(file)).stats.items():  # type: ignore[attr-defined]
        if calls / count >= SELDOM:
            module = name_module(path)
            shares = calls / count, 1e6 * own_s / count, 1e6 * whole_s / count
            found.append(Function(module, f"{name} ({module}:{line})", *shares))
    return sorted(found, key=lambda function: -function.own_us)


def name_module(path: str) -> str:
    """A file as it is called here: ours from the root on, libraries by their own names."""
    for root in (str(own.ROOT), sysconfig.get_path("purelib"), sysconfig.get_path("stdlib")):
        path = path.removeprefix(f"{root}/")
    return path.rpartition("site-packages/")[2]


def show_modules(functions: Sequence[Function], top: int) -> str:
    """A row for each file."""
    modules: dict[str, list[Function]] = defaultdict(list)
    for function in functions:
        modules[function.module].append(function)
    parts = [
        (module, sum(one.calls for one in own_), sum(one.own_us for one in own_)) for module, own_ in modules.items()
    ]
    rows = [["module", "calls", "own us"]]
    rows += [
        [module, f"{calls:.1f}", f"{us:.1f}"] for module, calls, us in sorted(parts, key=lambda part: -part[2])[:top]
    ]
    whole = sum(part[1] for part in parts), sum(part[2] for part in parts)
    rows.append(["all", f"{whole[0]:.0f}", f"{whole[1]:.0f}"])
    return f"{table(rows)}\n"


def show_functions(functions: Sequence[Function], top: int) -> str:
    """A row for each function."""
    rows = [["function", "calls", "own us", "with what it calls us"]]
    rows += [[one.name, f"{one.calls:.2f}", f"{one.own_us:.2f}", f"{one.whole_us:.2f}"] for one in functions[:top]]
    return table(rows)


# -- instructions ------------------------------------------------------------------------------------------------------


def count_instructions(node: Contender, mix: Mix, place: Ground) -> str:
    """For each message, one after the other: the node is so slow that several at once would miss their times."""
    with (
        load.sink(SINK_PORT, place.memory) as sink,
        Relay(callgrind.trace(node), place.disk / "counted", start_s=callgrind.START_S) as relay,
    ):
        return callgrind.measure(relay, lambda count: send_through(mix, count, sink, sessions=1), COUNTED)


# -- mail --------------------------------------------------------------------------------------------------------------


def warm_up(mix: Mix, sink: Sink) -> None:
    """Connections, caches, the first commits."""
    send_through(mix, WARM_COUNT, sink)


def send_through(mix: Mix, count: int, sink: Sink, sessions: int = SESSIONS) -> None:
    """LoadError if not all of it arrives."""
    wanted = sink.count() + count
    send(PORT, mix, count, sessions)
    if (arrived := sink.wait(wanted, DRAIN_S)) < wanted:
        raise LoadError(f"{arrived} of {wanted} messages arrived")


if __name__ == "__main__":
    sys.exit(main())
