"""Drawn `regexp:` and `pcre:` tables and keys give the same values as in the last release, and as `postmap -q`.

    python3 deploy/run.py bench drawn_tables [--minutes 10] [--seed 1]

A value that differs from that of the last release is a finding. `postmap` is asked about every tenth table, for the
keys that fit on a line. Where both releases differ from it, that is only counted.
"""

import argparse
import itertools
import json
import os
import random
import subprocess
import sys
import tempfile
import time
from collections import Counter
from pathlib import Path

from smtp_edge.base.tables.regexp import RegexpRules
from tests.support.parts.drawn_patterns import draw_keys, draw_table
from tests.support.processes.releases import RELEASES, from_release, unpack_release

LOOK_UP = """
import json, sys
from smtp_edge.base.tables.regexp import RegexpRules
for line in sys.stdin:
    text, dialect, keys = json.loads(line)
    try:
        print(json.dumps(RegexpRules(text, dialect).get_each(keys, 2)), flush=True)
    except (TimeoutError, MemoryError):
        print("null", flush=True)
"""
"""The program that answers for the last release, with `null` if a pattern runs away."""


def ask_postmap(folder: Path, text: str, dialect: str, keys: list[str]) -> dict[str, str | None]:
    """Return Postfix's value for each key that fits on a line, or nothing if Postfix objects to the table."""
    (folder / "table").write_text(text, "utf-8")
    asked = [key for key in keys if key and not {"\n", "\r", "\t"} & set(key)]
    command = ["postmap", "-c", str(folder), "-q", "-", f"{dialect}:{folder}/table"]
    lines = "".join(f"{key}\n" for key in asked).encode("utf-8", "surrogateescape")
    try:
        done = subprocess.run(command, input=lines, capture_output=True, timeout=3, check=False)
    except subprocess.TimeoutExpired:  # the C library runs away for some back references
        return {}
    if done.stderr or done.returncode not in (0, 1):
        return {}
    found = dict(line.split("\t", 1) for line in done.stdout.decode("utf-8", "surrogateescape").split("\n")[:-1])
    return {key: found.get(key) for key in asked}


def compare(seed: int, release: subprocess.Popen[str], folder: Path, counts: Counter[str]) -> None:
    rng = random.Random(seed)
    dialect = rng.choice(("regexp", "pcre"))
    text = draw_table(rng, dialect, rng.choice((1, 1, 3, 10, 30)))
    keys = draw_keys(rng, 300)
    print(json.dumps([text, dialect, keys]), file=release.stdin, flush=True)
    before = json.loads(release.stdout.readline())
    if before is None:
        counts["tables that run away in the last release"] += 1
        return
    counts["tables"] += 1
    postfix = ask_postmap(folder, text, dialect, keys) if seed % 10 == 0 else {}
    for key, old, new in zip(keys, before, RegexpRules(text, dialect).get_each(keys, 60), strict=True):
        counts["keys"] += 1
        counts["keys with a value"] += new is not None
        if key in postfix:
            counts["as postmap" if postfix[key] == new else "not as postmap"] += 1
        if new != old:
            counts["findings"] += 1
            print(f"seed {seed}: {dialect}: {text!r} gives {new!r} for {key!r}, and gave {old!r}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--minutes", type=float, default=10.0)
    parser.add_argument("--seed", type=int, default=1, help="the seed of the first table")
    arguments = parser.parse_args()
    root = unpack_release(RELEASES[-1]) or sys.exit("this clone lacks the last release")
    command = from_release(root, [sys.executable, "-c", LOOK_UP])
    counts = Counter(findings=0)
    end = time.monotonic() + 60 * arguments.minutes
    with (
        tempfile.TemporaryDirectory() as folder,
        subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as release,
    ):
        Path(folder, "main.cf").write_text("smtputf8_enable = no\ncompatibility_level = 3.6\n")
        os.utime(Path(folder, "main.cf"), (0, 0))  # Postfix waits for a file that has just been written
        for seed in itertools.takewhile(lambda _: time.monotonic() < end, itertools.count(arguments.seed)):
            compare(seed, release, Path(folder), counts)
    for name, count in counts.items():
        print(f"{name}: {count}")
    sys.exit(counts["findings"] > 0)


if __name__ == "__main__":
    main()
