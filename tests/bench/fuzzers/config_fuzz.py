"""Coverage-guided fuzzing of node.toml: its values, the checks across its keys, and the built-in sinks.

    python3 deploy/run.py bench config_fuzz [--minutes 10] [--keep FOLDER]
    python3 deploy/run.py bench config_fuzz --replay FILE

How a run goes, and what becomes of findings: tests/bench/lab/fuzzing.py.
"""

import re
from pathlib import Path

from tests.bench.lab.fuzzing import Target, main

EXAMPLE = Path(__file__).resolve().parents[3] / "deploy" / "node.example.toml"
LEAST = '[node]\nname = "a"\n[[route]]\nvia = ["mx"]\n'
SINK_PAGES = ("builtin-sinks.md", "checks.md")
SINK_MODULES = re.findall(r'"([\w.]+):\w+",', (EXAMPLE.parents[1] / "smtp_edge/sinks/engine/loading.py").read_text())
"""Read as text, because nothing may be imported before it is instrumented."""
PRESET = '[[smart_host]]\nname = "a"\nprovider = "ses"\nlimits = ["1,000 recipients/15 minutes", "5/calendar month"]\n'


def one_input(data: bytes) -> None:
    """What is to hold for any bytes."""
    from smtp_edge.config.checks.configuration import find_problems
    from smtp_edge.config.files.toml_file import parse_toml
    from smtp_edge.config.load import STAND_INS
    from smtp_edge.config.settings import Settings
    from smtp_edge.config.values.section import salvage_section
    from smtp_edge.sinks.engine.loading import BUILT_IN
    from tests.support.parts.settings_errors import check_is_explained

    try:
        table = parse_toml(data.decode())
    except ValueError:
        return
    settings, _ = salvage_section(Settings, table, STAND_INS)
    assert settings is not None
    list(find_problems(settings, files=False))
    for section in settings.sink:
        if section.use in BUILT_IN and "/" not in repr(section.with_).replace("://", ""):  # it opens no foreign file
            check_is_explained(section)


def seeds(folder: Path) -> int:
    """Each section of the example with all its keys, in a file that lacks nothing else."""
    lines = re.findall(r"^(?:# )?(\[+\w+\]+|\w+ = [^#\n]*)", EXAMPLE.read_text("utf-8"), re.MULTILINE)
    sections = re.split(r"\n(?=\[)", "\n".join(line.strip() for line in lines))
    for number, section in enumerate(sections):
        (folder / f"section-{number}").write_text(section if section.startswith("[node]") else LEAST + section)
    (folder / "limits").write_text(LEAST + PRESET)
    manual = "".join((EXAMPLE.parents[1] / "docs" / page).read_text("utf-8") for page in SINK_PAGES)
    sinks = re.findall(r"```toml\n(\[\[sink.*?)```", manual, re.DOTALL)
    for number, sink in enumerate(sinks):
        (folder / f"sink-{number}").write_text(LEAST + re.sub(r"(?<![:/])/(?!/)", "-", sink))
    (folder / "nested").write_text(f'{LEAST}[[sink]]\nuse = "etrn"\nwith.allow = {"[" * 600}{"]" * 600}\n')
    return len(sections) + len(sinks) + 2


TARGET = Target(
    name="config_fuzz",
    one_input=one_input,
    seeds=seeds,
    instrumented=(
        "smtp_edge.config",
        "smtp_edge.sinks.engine",
        "smtp_edge.features.builtin_sinks",
        "router.limits.limit",
    ),
    modules=("smtp_edge.config.load", "smtp_edge.sinks.engine.loading", *SINK_MODULES),
    bytes_max=2000,
    holds="every mistake in a file is a sentence, and none is an exception",
)

if __name__ == "__main__":
    main(TARGET, __doc__)
