"""Every command for the CA in docs/certificates.md, in the order of the page, on a running cluster of three nodes."""

import contextlib
import os
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from gossip.pki.identity import Authority, TrustBundle, certificate_der
from smtp_edge.testing.admin_calls import AdminCalls
from smtp_edge.testing.ports import find_port
from tests.support.processes.scene import wait_until

ROOT = Path(__file__).resolve().parents[3]
PAGE = (ROOT / "docs" / "certificates.md").read_text("utf-8").partition("\n## Certificates from certbot\n")[0]
BLOCKS = re.findall(r"^```sh\n(.*?)^```", PAGE, re.DOTALL | re.MULTILINE)
NAMES = ("mx1", "mx2", "mx3")
ENVIRONMENT = dict(os.environ, PATH=f"{Path(sys.prefix) / 'bin'}{os.pathsep}{os.environ['PATH']}")
WAIT_S = 120.0
LISTENS = "Members renew their certificates"
SERVES_S = 2
"""How long the authority must stay once it listens."""


class Nodes:
    """The three nodes, each a process of its own in the folder of the same name."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        self.calls = AdminCalls({name: f"unix:{folder / name / 'data' / 'admin.sock'}" for name in NAMES})

    def run(self, script: str) -> str:
        """What a reader would type. Fails with the output if any command fails."""
        done = subprocess.run(
            ["bash", "-euo", "pipefail", "-c", script],
            cwd=self.folder,
            env=ENVIRONMENT,
            capture_output=True,
            text=True,
            timeout=WAIT_S,
            check=False,
        )
        assert done.returncode == 0, f"{script}\n{done.stdout}\n{done.stderr}"
        return done.stdout

    def serve_briefly(self, command: str) -> None:
        """Run the command of an authority until it listens, and check that it goes on until it is stopped."""
        log = self.folder / "authority.log"
        with log.open("wb") as output:
            words = ["bash", "-c", f"exec {command}"]
            process = subprocess.Popen(words, cwd=self.folder, env=ENVIRONMENT, stdout=output, stderr=output)
        with process:
            try:
                wait_until(lambda: LISTENS in log.read_text() or process.poll() is not None, WAIT_S, "the authority")
                with contextlib.suppress(subprocess.TimeoutExpired):
                    process.wait(SERVES_S)
                assert process.poll() is None, log.read_text()
            finally:
                process.kill()

    def start(self, name: str) -> None:
        command = ["smtpmesh", "run", "--config", f"{name}/node.toml"]
        with (self.folder / f"{name}.log").open("ab") as log:
            self.processes[name] = subprocess.Popen(command, cwd=self.folder, env=ENVIRONMENT, stdout=log, stderr=log)

    def stop(self, name: str) -> None:
        process = self.processes.pop(name)
        process.terminate()
        assert process.wait(WAIT_S) == 0, (self.folder / f"{name}.log").read_text()

    def up_at(self, name: str) -> list[str]:
        """The members with which a node has a session, and itself; empty while it does not answer."""
        answer = self.calls.call(name, "ListNodes")
        nodes = answer.nodes if answer is not None else ()
        return sorted(node.name for node in nodes if node.state in ("this node", "up"))

    def wait_members(self, *names: str) -> None:
        """Until each of these nodes has sessions with all of them, and with nobody else."""
        for name in names:
            wait_until(lambda name=name: self.up_at(name) == [*names], WAIT_S, f"{name} sees {names}")


def use_free_ports(files: list[Path]) -> None:
    """`init` takes the usual ports; other programs may want them before the nodes start."""
    found = {port for file in files for port in re.findall(r"127\.0\.0\.1:(\d+)", file.read_text())}
    taken: set[int] = set()
    free = {port: str(find_port(taken)) for port in sorted(found)}
    for file in files:
        file.write_text(re.sub(r"(127\.0\.0\.1:)(\d+)", lambda match: match[1] + free[match[2]], file.read_text()))


@pytest.fixture
def nodes(tmp_path: Path) -> Iterator[Nodes]:
    nodes = Nodes(tmp_path)
    nodes.run("smtpmesh init mx1; smtpmesh init mx2 --from mx1; smtpmesh init mx3 --from mx1")
    use_free_ports([tmp_path / name / "node.toml" for name in NAMES])
    try:
        for name in NAMES:
            nodes.start(name)
        yield nodes
    finally:
        for process in nodes.processes.values():
            process.kill()
            process.wait()


@pytest.mark.release
def test_the_commands_of_the_page_renew_revoke_and_replace_the_authority(nodes: Nodes) -> None:
    nodes.wait_members(*NAMES)
    keep, serve, look, renew, revoke, create, trust, reissue, withdraw = BLOCKS
    nodes.run(keep)
    assert nodes.run(look).count("notAfter=") == 2
    before = (nodes.folder / "mx1/node.crt").read_bytes()
    nodes.run(renew)
    assert (nodes.folder / "mx1/node.crt").read_bytes() != before
    nodes.wait_members(*NAMES)

    serve = serve.strip().replace("7900", str(find_port(set())))
    nodes.serve_briefly(serve)

    nodes.run(revoke)
    nodes.wait_members("mx1", "mx2")
    nodes.stop("mx3")

    for step in (create, trust, reissue):
        nodes.run(step)
        nodes.wait_members("mx1", "mx2")
    nodes.run(withdraw)
    for name in ("mx1", "mx2"):
        nodes.stop(name)
        nodes.start(name)
        nodes.wait_members("mx1", "mx2")
    new = Authority.load(nodes.folder / "authority-2/ca.crt", nodes.folder / "authority-2/ca.key")
    assert TrustBundle.load(nodes.folder / "mx2/ca.crt").pem == new.trust.pem
    new.trust.check_issued(certificate_der((nodes.folder / "mx2/node.crt").read_bytes()))
