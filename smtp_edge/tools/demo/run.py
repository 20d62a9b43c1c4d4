"""Runs a scene of the demo in a folder, until it has ended or the operator stops it."""

import shutil
import signal
import sqlite3
import tempfile
from pathlib import Path

from smtp_edge.testing.errors import ClusterError
from smtp_edge.tools.demo import failover, replication, tour
from smtp_edge.tools.demo.screen import choose_screen

EXIT_BALANCED = 0
"""The exit code if every message is accounted for."""
EXIT_UNBALANCED = 1
"""The exit code if a message is not accounted for, or the demo could not run."""
EXIT_INTERRUPTED = 130
"""The exit code after Ctrl-C during the scene, as shells report SIGINT."""


def run_demo(*, json_output: bool, keep: bool, directory: Path | None, scene: str) -> int:
    """Run a scene of the demo and return the exit code, which is 0 if every message is accounted for.

    With `keep`, the cluster stays up until Ctrl-C. SIGTERM acts like Ctrl-C, so that the child processes are stopped.
    """
    play = {"tour": tour.play, "mail": failover.play, "replication": replication.play}[scene]
    folder = directory or Path(tempfile.mkdtemp(prefix="smtpmesh-demo-"))
    screen = choose_screen(json_output)
    balanced = False
    previous_handler = signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        with play(folder, screen, json_output=json_output, keep=keep) as balanced:
            if keep:
                signal.pause()
    except (ClusterError, sqlite3.Error) as error:
        screen.close()
        screen.say(f"the demo could not run: {error}")
    except KeyboardInterrupt:
        screen.close()
        screen.say("stopped")
        return EXIT_BALANCED if balanced else EXIT_INTERRUPTED
    finally:
        signal.signal(signal.SIGTERM, previous_handler)
        screen.close()
        if directory is None and balanced:
            shutil.rmtree(folder, ignore_errors=True)
    if not balanced:
        evidence = "databases" if scene == "replication" else "ledgers"
        screen.say(f"logs and {evidence} are kept in {folder}")
    return EXIT_BALANCED if balanced else EXIT_UNBALANCED
