"""Compares a real Postfix with the node that `smtpmesh import postfix` makes of it, for each trial configuration.

    python3 deploy/run.py bench postfix_import [SITE | FOLDER ...]

It needs root and Postfix. The exit code is 1 if the two differ in a way that the import has not named.

A FOLDER has a main.cf of your own, its tables as `$config_directory/NAME`, and perhaps a master.cf without chroot. It
gets everyday mail, in the closed network that `postfix_trial.py` describes. If its import exits with 1, the
differences are printed below what was not taken, and you have to judge whether that explains them.
"""

import argparse
import shutil
import tempfile
from pathlib import Path

from tests.support.processes.postfix_sites import SITES, find_site
from tests.support.processes.postfix_trial import find_faults, run_trials, summarise, unavailable


def main() -> None:
    """Run the trials and print one line for each."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "sites", nargs="*", metavar="SITE", help=f"folders, or some of {', '.join(SITES)} (the default)"
    )
    names = [name if name in SITES else str(Path(name).resolve()) for name in parser.parse_args().sites or SITES]
    if reason := unavailable():
        raise SystemExit(reason)
    folder = Path(tempfile.mkdtemp(prefix="sm-"))
    folder.chmod(0o755)
    faults, notes = [], []
    print(f"{'site':18}{'exit':>5}{'messages':>9}{'delivered':>10}{'bounces':>8}{'equal':>7}{'health':>7}{'faults':>8}")
    for path, trial in run_trials(names, folder).items():
        name, site, report = Path(path).name, find_site(path), trial["report"]
        pairs, found = list(zip(trial["postfix"], trial["node"], strict=True)), find_faults(site, trial)
        if site.is_foreign and report["not_taken"] and not report["problems"]:
            notes += [f"{name}: {text}" for text in found if not text.startswith("the exit code")]
            found = []
        delivered = sum(bool(theirs["deliveries"]) for theirs, _ in pairs)
        bounces = sum(item["sender"] == "<>" for theirs, _ in pairs for item in theirs["deliveries"])
        equal = sum(summarise(theirs) == summarise(ours) for theirs, ours in pairs)
        print(
            f"{name:18}{trial['exit_code']:5}{len(pairs):9}{delivered:10}{bounces:8}{equal:7}{trial['health'][0]:7}{len(found):8}"
        )
        faults += [f"{name}: {fault}" for fault in found]
    print(*notes, sep="\n")
    if faults:
        raise SystemExit("\n".join([*faults, f"the logs are in {folder}"]))
    shutil.rmtree(folder)


if __name__ == "__main__":
    main()
