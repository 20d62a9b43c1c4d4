"""Coverage-guided fuzzing of node.toml: its values, and the checks across its keys.

    python3 deploy/run.py bench config_fuzz [--minutes 10] [--keep FOLDER]
    python3 deploy/run.py bench config_fuzz --replay FILE

How a run goes, and what becomes of findings: tests/bench/lab/fuzzing.py.
"""

from __future__ import annotations

import re
import tomllib
from pathlib import Path

from tests.bench.lab.fuzzing import Target, main

EXAMPLE = Path(__file__).resolve().parents[2] / "deploy" / "node.example.toml"
LEAST = '[node]\nname = "a"\n[[route]]\nvia = ["mx"]\n'
PRESET = '[[smart_host]]\nname = "a"\nprovider = "ses"\nlimits = ["1,000 recipients/15 minutes", "5/calendar month"]\n'


def one_input(data: bytes) -> None:
    """What is to hold for any bytes."""
    from smtp_edge.config.checks.configuration import find_problems
    from smtp_edge.config.load import STAND_INS
    from smtp_edge.config.settings import Settings
    from smtp_edge.config.values.section import salvage_section

    try:
        table = tomllib.loads(data.decode())
    except (ValueError, RecursionError):
        return
    settings, _ = salvage_section(Settings, table, STAND_INS)
    assert settings is not None
    list(find_problems(settings, files=False))


def seeds(folder: Path) -> int:
    """Each section of the example with all its keys, in a file that lacks nothing else."""
    lines = re.findall(r"^(?:# )?(\[+\w+\]+|\w+ = [^#\n]*)", EXAMPLE.read_text("utf-8"), re.MULTILINE)
    sections = re.split(r"\n(?=\[)", "\n".join(line.strip() for line in lines))
    for number, section in enumerate(sections):
        (folder / f"section-{number}").write_text(section if section.startswith("[node]") else LEAST + section)
    (folder / "limits").write_text(LEAST + PRESET)
    return len(sections) + 1


TARGET = Target(
    name="config_fuzz",
    one_input=one_input,
    seeds=seeds,
    instrumented=(
        "smtp_edge.config",
        "router.limits.limit",
    ),
    modules=("smtp_edge.config.load",),
    bytes_max=2000,
    holds="every mistake in a file is a sentence, and none is an exception",
)

if __name__ == "__main__":
    main(TARGET, __doc__)
