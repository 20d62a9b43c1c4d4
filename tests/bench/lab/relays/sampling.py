"""Divides the processor time of a relay between its own code, libraries, OpenSSL and the kernel.

perf (Debian's package linux-perf) samples the file whose machine code runs in each of the relay's threads. To perf, all
Python is one program. So py-spy (`pip install py-spy`) samples the source file that holds the interpreter's lock, and
the interpreter's time is divided in the same proportions. A built-in function counts for the file that calls it.
"""

import contextlib
import enum
import re
import shutil
import signal
import subprocess
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

from tests.bench.lab.relays.contender import RelayError

PERF_HZ = 499
SPY_HZ = 199
TOOLS = {"perf": "apt-get install linux-perf", "py-spy": "pip install py-spy"}
EVENT_LOOP = "/asyncio/runners.py"
"""The file in which py-spy sees the machine code of uvloop, which perf has counted already."""


class Part(enum.StrEnum):
    """The kinds of code in which a relay spends time."""

    OWN = "own code"
    PYTHON_LIBRARIES = "Python libraries"
    C_LIBRARIES = "C libraries"
    OPENSSL = "OpenSSL"
    KERNEL = "kernel"


class Code(NamedTuple):
    """A package, program or library."""

    part: Part
    name: str


Shares = dict[Code, float]
"""Shares of the processor time, which add up to 1."""

INTERPRETER = Code(Part.C_LIBRARIES, "python")
FILES = {
    r"^\[(kernel)": Part.KERNEL,
    r"/(libssl|libcrypto)[^/]*$": Part.OPENSSL,
    r"/(?:lib)?(python)[\d.]*(?:\.so[\d.]*)?$": Part.C_LIBRARIES,
    r"-packages/(\w+).*\.py$": Part.PYTHON_LIBRARIES,
    r"-packages/(\w+)": Part.C_LIBRARIES,
    r"/python[\d.]+/(\w+).*\.py$": Part.PYTHON_LIBRARIES,
    r"^<frozen (\w+)": Part.PYTHON_LIBRARIES,
    r"/(router|gossip|smtp_edge(?:/core)?/\w+)": Part.OWN,
    r"^(<.*>)$": Part.OWN,  # the generated methods of dataclasses and named tuples
    r"/postfix/(?:sbin/)?([\w-]+)": Part.OWN,
}
"""The first pattern that is found in the path of a file gives its part and its name."""


def missing() -> str:
    """Return what has to be installed, or an empty string."""
    return ", ".join(f"needs {tool} ({command})" for tool, command in TOOLS.items() if not shutil.which(tool))


@contextlib.contextmanager
def sampling(pids: Sequence[int], folder: Path, *, is_python: bool) -> Iterator[Shares]:
    """Sample a process and its descendants. The result is complete when the block has ended. Raises RelayError."""
    shares: Shares = {}
    python = _sampling_sources(pids[0], folder / "stacks") if is_python else contextlib.nullcontext(Counter[str]())
    with _sampling_binaries(pids, folder / "perf.data") as binaries, python as sources:
        yield shares
    shares.update(compute_shares(binaries, sources))


def compute_shares(binaries: Counter[str], sources: Counter[str]) -> Shares:
    """Combine the samples of perf and py-spy, which are counted by the path of their file."""
    shares: Shares = defaultdict(float)
    for path, count in binaries.items():
        shares[classify(path)] += count / binaries.total()
    interpreted = Counter({path: count for path, count in sources.items() if not path.endswith(EVENT_LOOP)})
    of_interpreter = shares.pop(INTERPRETER, 0.0)
    for path, count in interpreted.items():
        shares[classify(path)] += of_interpreter * count / interpreted.total()
    return shares


def classify(path: str) -> Code:
    """Return the code that a source file, a program or a shared library belongs to."""
    for pattern, part in FILES.items():
        if found := re.search(pattern, path):
            return Code(part, found[1])
    return Code(Part.C_LIBRARIES, Path(path).name.partition(".")[0])


@contextlib.contextmanager
def _sampling_binaries(pids: Sequence[int], out: Path) -> Iterator[Counter[str]]:
    samples: Counter[str] = Counter()
    record = ["perf", "record", "--quiet", "--no-buildid", "--event=cpu-clock", f"--freq={PERF_HZ}", f"--output={out}"]
    record += [f"--pid={','.join(map(str, pids))}", "--", "sh", "-c", "echo; exec cat"]
    # perf starts the shell when it is ready, and stops when the shell's input is closed.
    with subprocess.Popen(record, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as perf:
        _wait_ready(perf, "perf")
        yield samples
    lines = subprocess.check_output(["perf", "script", f"--input={out}", "--fields=ip,dso"], text=True)
    samples.update(re.findall(r"\((.*)\)$", lines, re.MULTILINE))


@contextlib.contextmanager
def _sampling_sources(pid: int, out: Path) -> Iterator[Counter[str]]:
    samples: Counter[str] = Counter()
    record = ["py-spy", "record", "--gil", "--nonblocking", "--full-filenames", "--format=raw"]
    record += [f"--rate={SPY_HZ}", f"--output={out}", f"--pid={pid}"]
    with subprocess.Popen(record, stdout=subprocess.PIPE) as spy:
        try:
            _wait_ready(spy, "py-spy")
            yield samples
        finally:
            spy.send_signal(signal.SIGINT)
            spy.communicate()
    for path, count in re.findall(r"\(([^()]*):\d+\) (\d+)$", out.read_text(errors="replace"), re.MULTILINE):
        samples[path] += int(count)
    out.unlink()


def _wait_ready(tool: subprocess.Popen[bytes], name: str) -> None:
    assert tool.stdout is not None
    if not tool.stdout.readline():
        raise RelayError(f"{name} cannot sample the relay")
