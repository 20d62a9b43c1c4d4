"""The lower bounds in pyproject.toml are true: with those versions, every module imports and two nodes relay."""

import asyncio
import importlib.util
import re
import ssl
import subprocess
import sys
import sysconfig
import tomllib
from pathlib import Path

import pytest

from smtp_edge.testing.process import SOURCE_ROOT
from smtp_edge.tools.demo.cluster import Cluster
from tests.closed_port import closed_port
from tests.support.parts.listening import write_certificate
from tests.support.processes.one_relay import send
from tests.support.processes.scene import admin_calls, wait_members, wait_until
from tests.support.servers.postgresql import postgresql
from tests.unit.smtp_edge.core.send.servers import Script, smtp_server

pytestmark = pytest.mark.release

LOGIN = 'tls = "encrypted"\nuser = "relay"\npassword_file = "password"'
OVERDUE = """
import sys
from smtp_edge.features.postgres.connection import PostgresConnection
PostgresConnection({"conninfo": sys.argv[1], "password": sys.argv[2]}, silent_s=1).execute("SELECT pg_sleep(30)")
"""
IMPORT_ALL = """
import importlib, pkgutil, gossip, router, smtp_edge
for package in (gossip, router, smtp_edge):
    for module in pkgutil.walk_packages(package.__path__, f"{package.__name__}."):
        if not module.name.endswith(("__main__", "pytest_plugin")):
            importlib.import_module(module.name)
"""


def list_lowest_versions() -> list[str]:
    """Return each dependency, also of the extras, pinned to its lower bound."""
    project = tomllib.loads((SOURCE_ROOT / "pyproject.toml").read_text("utf-8"))["project"]
    extras = [requirement for extra in project["optional-dependencies"].values() for requirement in extra]
    bounds = {item: re.match(r"([^<>=]+)>=([\d.]+)", item) for item in [*project["dependencies"], *extras]}
    assert [item for item, bound in bounds.items() if bound is None] == []
    versions = {bound[1]: bound[2] for bound in bounds.values() if bound}
    versions["psycopg-binary"] = versions["psycopg[binary]"]
    return [f"{name}=={version}" for name, version in versions.items()]


def run(*words: str | Path) -> subprocess.CompletedProcess[str]:
    return subprocess.run(words, cwd=SOURCE_ROOT, capture_output=True, text=True, timeout=900, check=False)


@pytest.fixture(scope="module")
def python(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return the interpreter of an environment with the lowest versions. Indirect dependencies come from this one."""
    environment = tmp_path_factory.mktemp("lowest")
    assert run(sys.executable, "-m", "venv", "--without-pip", environment).returncode == 0
    interpreter = environment / "bin" / "python"
    installer = [sys.executable, "-m", "pip", "--python", interpreter, "install", "--no-compile"]
    if importlib.util.find_spec("pip") is None:
        installer = ["uv", "pip", "install", "--python", interpreter]
    installed = run(*installer, "--quiet", "--no-deps", *list_lowest_versions())
    if "(from versions: none)" in installed.stderr:
        pytest.skip("needs the package index")
    assert installed.returncode == 0, installed.stderr
    (site,) = environment.glob("lib/python*/site-packages")
    (site / "others.pth").write_text(f"{SOURCE_ROOT / 'proto'}\n{sysconfig.get_path('purelib')}\n")
    return interpreter


def test_the_lowest_versions_hide_those_of_this_environment(python: Path) -> None:
    done = run(python, "-c", "import grpc, google.protobuf; print(grpc.__file__, google.protobuf.__file__)")
    assert done.stdout.count(str(python.parents[1])) == 2, done.stderr


def test_every_module_imports(python: Path) -> None:
    done = run(python, "-c", IMPORT_ALL)
    assert done.returncode == 0, done.stderr


async def test_two_nodes_relay_to_a_smart_host_that_wants_a_login(python: Path, folder: Path) -> None:
    certificate, key, _ = write_certificate(folder)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(certificate, key)
    script = Script(keywords=("STARTTLS",), keywords_tls=("AUTH PLAIN", "AUTH=PLAIN"), context=context)
    async with smtp_server(script) as host:
        with Cluster(folder / "c", relays=("A", "B"), hosts=(), external={"k": host.port}) as cluster:
            entry, gate = cluster.relays.values()
            entry.config.write_text(entry.config.read_text().replace(f"port = {host.port}", f"port = {closed_port()}"))
            gate.config.write_text(gate.config.read_text().replace('tls = "none"', LOGIN))
            (gate.folder / "password").touch(0o600)
            (gate.folder / "password").write_text("secret")
            for relay in (entry, gate):
                relay.server.command = [str(python), *relay.server.command[1:]]
            await asyncio.to_thread(cluster.start)
            await asyncio.to_thread(wait_members, cluster, admin_calls(cluster))
            assert (await asyncio.to_thread(send, entry, b"Subject: lowest\r\n\r\nhello\r\n"))[0] == 250
            await asyncio.to_thread(wait_until, lambda: host.seen.accepted, 60, "the message arrives")
            assert host.seen.accepted == [("ann@demo.test",)]
            assert host.seen.said("AUTH PLAIN")
            for command in ("status", "routes", "queue"):
                done = await asyncio.to_thread(run, python, "-m", "smtp_edge.cli", command, "--config", entry.config)
                assert done.returncode == 0, done.stderr


@pytest.mark.peer("initdb")
def test_a_call_to_the_database_has_a_deadline(python: Path) -> None:
    with postgresql() as server:
        assert "there is no answer" in run(python, "-c", OVERDUE, server.url(), server.password).stderr
