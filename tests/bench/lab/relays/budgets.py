"""Runs `smtpmesh` as a script that writes the state of its budgets of memory to `REPORT` when it gets `SIGNAL`.

It imports nothing of this checkout, so that it can run an earlier release too.
"""

import gc
import json
import runpy
import signal
from pathlib import Path

SIGNAL = signal.SIGRTMIN
REPORT = "budgets.json"


def write_report(*_: object) -> None:
    """Write what is taken of each budget. All values are 0 if the budgets are whole."""
    gc.unfreeze()  # frozen objects are not listed
    taken = {}
    for item in gc.get_objects():
        if type(item).__name__ == "ReceiveMemory":
            taken["bytes of mail"] = taken.get("bytes of mail", 0) + abs(item.kept_bytes) + abs(item.large_bytes)
        elif type(item).__name__ == "ParseBudget":
            taken["bytes being parsed"] = type(item)().free_bytes - item.free_bytes
            taken["further requests"] = len(item.waiting) + (item.excess is not None)
    Path(f"{REPORT}.new").write_text(json.dumps(taken))
    Path(f"{REPORT}.new").rename(REPORT)


if __name__ == "__main__":
    signal.signal(SIGNAL, write_report)
    runpy.run_module("smtp_edge.cli", run_name="__main__")
