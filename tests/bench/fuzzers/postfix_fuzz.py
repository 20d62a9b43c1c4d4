"""Coverage-guided fuzzing of the import from Postfix: main.cf, master.cf, `$name`, and the translation of all values.

    python3 deploy/run.py bench postfix_fuzz [--minutes 10] [--keep FOLDER]
    python3 deploy/run.py bench postfix_fuzz --replay FILE

How a run goes, and what becomes of findings: tests/bench/lab/fuzzing.py.
"""

import contextlib
import time
import tomllib
from pathlib import Path

from tests.bench.lab.fuzzing import Target, main

INPUT_S_MAX = 2.0
"""The processor time that one input may take."""
DIVIDER = "\n%%\n"
"""What separates main.cf from master.cf in an input."""


def one_input(data: bytes) -> None:
    """Check that any text is a named mistake, or gives valid TOML and a finding for each parameter."""
    from smtp_edge.tools.postfix_import.reading.defaults import STANDARD_SERVICES
    from smtp_edge.tools.postfix_import.reading.machine import Machine
    from smtp_edge.tools.postfix_import.reading.syntax import PostfixError, parse_main, parse_master
    from smtp_edge.tools.postfix_import.translate import translate

    class NoFiles(Machine):
        def locate(self, path: str) -> None:
            return None

    began = time.process_time()
    main_cf, _, master_cf = data.decode(errors="replace").replace("\0", "").partition(DIVIDER)
    with contextlib.suppress(PostfixError):
        values = parse_main(f"myhostname = relay.test\n{main_cf}")
        machine = NoFiles(values, parse_master(STANDARD_SERVICES + master_cf), copies=Path("/copies"))
        draft, report = translate(machine, Path("/node"))
        assert tomllib.loads(draft.format([report.format()]))["route"]
        assert all(name in report for name in values)
    assert time.process_time() - began < INPUT_S_MAX


def seeds(folder: Path) -> int:
    """Write the configurations of the differential test, with their tables inline."""
    from tests.support.processes.postfix_sites import SITES

    for name, site in SITES.items():
        text = site.main + DIVIDER + site.master
        for file, content in site.files.items():
            pairs = ", ".join("{" + " = ".join(line.split(maxsplit=1)) + "}" for line in content.splitlines())
            rules = ", ".join("{" + line.replace("$", "$$") + "}" for line in content.splitlines())
            text = text.replace(f"hash:$config_directory/{file}", f"inline:{{{pairs}}}")
            text = text.replace(f":$config_directory/{file}", f":{{{rules}}}")
        (folder / name).write_text(text, "utf-8")
    return len(SITES)


TARGET = Target(
    name="postfix_fuzz",
    one_input=one_input,
    seeds=seeds,
    instrumented=("smtp_edge.tools.postfix_import",),
    modules=("smtp_edge.tools.postfix_import.translate",),
    bytes_max=4000,
    holds=f"every input is translated or a named mistake, and none takes {INPUT_S_MAX:g} s",
    words=("${", "?{", "}:{", " <level ", " -o ", "static:", "inline:{", "warn_if_reject", DIVIDER),
)

if __name__ == "__main__":
    main(TARGET, __doc__)
