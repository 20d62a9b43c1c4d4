"""Gives a wrong file to each option and key that names one, with 1 GB of address space.

    python3 deploy/run.py bench wrong_files [--files zero text] [--only REGEX]

The files are /dev/zero, 100 MB of text, and, below most limits, 3 MB of text and one line of 3 MB. Each command must
end without a traceback and with little output. A refusal must come within 2 s of CPU time. No node runs, so a
command that has read its file may end without reaching one.
"""

import argparse
import os
import re
import resource
import subprocess
import sys
import tempfile
from pathlib import Path

from smtp_edge.cli.shared.common import EXIT_UNREACHABLE
from tests.support.processes.named_inputs import NamedInput, list_inputs, prepare_folder

COMMAND = [sys.executable, "-m", "smtp_edge.cli"]
SENTENCE = b"The quick brown fox jumps over the lazy dog, and does so once more.\n"
CONTENTS = {"text": (SENTENCE, 100_000_000), "short": (SENTENCE, 3_000_000), "line": (b"QUJD", 3_000_000)}
REFUSAL_S_MAX = 2.0
OUTPUT_BYTES_MAX = 16_000


def limit() -> None:
    resource.setrlimit(resource.RLIMIT_AS, (10**9, 10**9))
    resource.setrlimit(resource.RLIMIT_CPU, (30, 30))


def run(item: NamedInput, folder: Path, file: Path) -> tuple[int, float, bytes]:
    """Return the exit code, the CPU time and the output."""
    (folder / "changed.toml").write_text(item.config)
    environment = os.environ | {"SMTPMESH_DROP": str(folder / "drop")}
    with (file if item.is_input else Path(os.devnull)).open("rb") as stdin, tempfile.TemporaryFile() as output:
        streams = {"stdin": stdin, "stdout": output, "stderr": output}
        command = ["timeout", "120", *COMMAND, *item.words]
        before = resource.getrusage(resource.RUSAGE_CHILDREN)
        code = subprocess.call(command, cwd=folder, env=environment, preexec_fn=limit, **streams)
        after = resource.getrusage(resource.RUSAGE_CHILDREN)
        output.seek(0)
        used_s = after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime
        return code, used_s, output.read(OUTPUT_BYTES_MAX + 1)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--files", nargs="+", choices=["zero", *CONTENTS], default=["zero", *CONTENTS])
    parser.add_argument("--only", default="", help="a pattern for the names of the options and keys")
    arguments = parser.parse_args()
    failures = 0
    with tempfile.TemporaryDirectory() as top:
        folder = Path(top, "node")
        subprocess.run([*COMMAND, "init", folder, "--smart-host", "localhost:9"], check=True, capture_output=True)
        prepare_folder(folder)
        for kind in arguments.files:
            file = Path("/dev/zero") if kind == "zero" else Path(top, kind)
            if kind in CONTENTS:
                piece, size_bytes = CONTENTS[kind]
                file.write_bytes(piece * (size_bytes // len(piece)))
                file.chmod(0o600)
            times = []
            for item in (item for item in list_inputs(folder, file) if re.search(arguments.only, item.name)):
                code, used_s, output = run(item, folder, file)
                times.append(used_s)
                is_slow = code not in (0, EXIT_UNREACHABLE) and used_s > REFUSAL_S_MAX
                has_failed = is_slow or b"Traceback" in output or len(output) > OUTPUT_BYTES_MAX
                failures += has_failed
                if has_failed or code == 0:
                    verdict = "FAILED" if has_failed else "done"
                    print(f"{verdict:6} {kind:5} {item.name}: exit {code}, {used_s:.1f} s, {output[-150:]!r}")
            print(f"{kind}: {len(times)} inputs, at most {max(times):.1f} CPU s", flush=True)
    sys.exit(failures > 0)


if __name__ == "__main__":
    main()
