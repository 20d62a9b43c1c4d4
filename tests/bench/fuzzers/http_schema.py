"""Checks the HTTP listener of a real node on loopback against its OpenAPI file, with Schemathesis.

    python3 deploy/run.py bench http_schema [--examples 100]

The first run installs Schemathesis into an environment of its own. Exits with 1 if a check fails, or if the node logs
a bug.
"""

import argparse
import os
import subprocess
import sys
import tempfile
from pathlib import Path

from smtp_edge.testing.ports import find_port
from tests.support.processes.one_relay import one_relay

REQUIREMENT = "schemathesis>=4,<5"
ENVIRONMENT = Path(sys.prefix) / "schemathesis"
LISTENER = '[[listener]]\nname = "api"\nprotocol = "http"\nlisten = "127.0.0.1:{}"\nallow_networks = ["127.0.0.0/8"]\n'
LEFT_OUT = "positive_data_acceptance"
"""This check expects 2xx for all that fits the schema, but a schema cannot say what an address or a message is."""
HOOKS = """
import schemathesis

@schemathesis.serializer("message/rfc822")
def serialize(context, value):
    return value if isinstance(value, bytes) else str(value).encode("utf-8", "replace")

@schemathesis.hook
def map_case(context, case):
    if case.meta.generation.mode.is_positive and len(str(case.body)) % 4:
        case.query, case.headers = {}, {}
        if isinstance(case.body, dict):
            name = case.body["from"]
            case.body = case.body | {"from": name + " <me@demo.test>", "to": ["ann@demo.test"], "cc": [], "bcc": []}
        else:
            case.body = "From: me@demo.test\\nTo: ann@demo.test\\n\\n" + str(case.body)
    return case
"""
"""Teaches Schemathesis the raw format, and gives most valid cases real addresses, so that they reach the queue."""


def install() -> Path:
    program = ENVIRONMENT / "bin" / "schemathesis"
    if not program.exists():
        subprocess.run([sys.executable, "-m", "venv", ENVIRONMENT], check=True)
        pip = [ENVIRONMENT / "bin" / "python", "-m", "pip"]
        subprocess.run([*pip, "install", "--quiet", "--no-compile", REQUIREMENT], check=True)
    return program


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--examples", default="100")
    examples, program, port = parser.parse_args().examples, install(), find_port(set())
    with tempfile.TemporaryDirectory() as folder, one_relay(Path(folder), LISTENER.format(port)) as (relay, _):
        url = f"http://127.0.0.1:{port}"
        words = ["run", f"{url}/v1/openapi.yaml", "--url", url, "--max-examples", examples, "--seed", "1"]
        words += ["--checks", "all", "--exclude-checks", LEFT_OUT]
        (Path(folder) / "hooks.py").write_text(HOOKS)
        code = subprocess.call([program, *words], cwd=folder, env={**os.environ, "SCHEMATHESIS_HOOKS": "hooks"})
        log = relay.server.log.read_text()
    counts = {event: log.count(f'"{event}"') for event in ("transaction", "request.refused", "session.bug")}
    print(counts)
    return 1 if code or counts["session.bug"] else 0


if __name__ == "__main__":
    sys.exit(main())
