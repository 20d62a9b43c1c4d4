"""The plugin as its users have it: the examples of the documentation are run, and a failure shows the timeline."""

import re
import runpy
from pathlib import Path
from types import SimpleNamespace

import pytest

import smtp_edge.simulation  # pytester would forget it after each run, and import it again

pytest_plugins = ["pytester"]
TESTING = Path(smtp_edge.__file__).parents[1] / "docs" / "testing-failover.md"
EXAMPLES = re.findall(r"^```python\n(.*?)^```", TESTING.read_text("utf-8"), re.DOTALL | re.MULTILINE)
(CLUSTER_FILE,) = re.findall(r"^```toml\n(.*?)^```", TESTING.read_text("utf-8"), re.DOTALL | re.MULTILINE)
(INI,) = re.findall(r"^```ini\n(.*?)^```", TESTING.read_text("utf-8"), re.DOTALL | re.MULTILINE)
WITHOUT_FAILOVER = """
from router.policy import RoutePolicy
from smtp_edge.config import routes
from smtp_edge.simulation import Mesh
from smtp_edge.sinks import api
from smtp_edge.testing import SmtpCluster

routes.build_policy = lambda route: RoutePolicy(transit=False)
api.Route = lambda hops, build=api.Route: build(hops[:1])
Mesh.__init__ = lambda self, copies=None, create=Mesh.__init__, **arguments: create(self, **arguments)
SmtpCluster.wait_for.__kwdefaults__["timeout_s"] = 7
"""
"""Takes away the paths through other relays, the second host of a sink, and second copies."""
QUIET = ("-p", "no:cacheprovider", "-p", "no:asyncio")
PLUGIN = "smtp_edge.pytest_plugin"


def run_examples(pytester, cluster_file):
    (pytester.mkdir("mail") / "cluster.toml").write_text(cluster_file)
    pytester.makeini(INI)
    pytester.makepyfile(**{f"test_example_{number}": example for number, example in enumerate(EXAMPLES)})
    return pytester.runpytest_subprocess("-p", PLUGIN, "--strict-markers", "-Werror")


@pytest.mark.slow
def test_the_examples_of_the_documentation_pass(pytester):
    run_examples(pytester, CLUSTER_FILE).assert_outcomes(passed=6)


@pytest.mark.release
def test_every_example_fails_without_failover(pytester):
    pytester.makeconftest(WITHOUT_FAILOVER)
    result = run_examples(pytester, CLUSTER_FILE.replace('["main", "second"]', '["main"]'))
    result.assert_outcomes(failed=6)
    errors = re.findall(r"(?m)^test_example_\d.py:\d+: (\w+)$", result.stdout.str())
    assert errors == ["TimeoutError"] * 2 + ["AssertionError"] * 4
    result.stdout.fnmatch_lines(["*smtp_cluster: timeline*", "* s  main hangs at rcpt", "*log of mx1*", "*node.ready*"])


UNPROVEN = """
import smtplib, pytest

@pytest.mark.smtp_cluster(nodes=1)
def test_only_the_backup_dies(smtp_cluster):
    smtp_cluster.provider("second").kill()
    with smtplib.SMTP(*smtp_cluster.address, "client.test") as client:
        client.sendmail("shop@example.org", "ann@example.org", "")
    smtp_cluster.wait_for()

@pytest.mark.filterwarnings("default")
@pytest.mark.smtp_cluster(nodes=1)
def test_without_the_set_up(smtp_cluster):
    smtp_cluster.provider("main").hang()

@pytest.mark.smtp_cluster(nodes=1, settings='sink = [{ use = "transport", with = { tables = "ldap:a.cf" } }]')
def test_without_its_table(smtp_cluster):
    pass
"""


@pytest.mark.slow
def test_with_the_set_up_of_the_manual_a_test_fails_if_it_proves_nothing(pytester):
    pytester.makeini(INI)
    pytester.makepyfile(UNPROVEN)
    result = pytester.runpytest_subprocess("-p", PLUGIN)
    result.assert_outcomes(passed=1, warnings=1, failed=1, errors=1)
    result.stdout.fnmatch_lines(["*transport (its ldap table*may route mail*", "*affected by the fault of second,*"])


def test_an_old_pytest_runs_the_tests_that_need_no_fixture(pytester, monkeypatch):
    monkeypatch.setattr(pytest, "__version__", "6.2.5")
    monkeypatch.delattr(pytest, "StashKey")
    runpy.run_path(str(Path(smtp_edge.__file__).with_name("pytest_plugin.py")))
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    pytester.makepyfile("def test_other(): pass\ndef test_mail(smtp_cluster): pass")
    result = pytester.runpytest_inprocess("-p", PLUGIN, *QUIET)
    result.assert_outcomes(passed=1, errors=1)
    result.stdout.fnmatch_lines(["*need pytest 7 or newer, not 6.2.5"])


@pytest.mark.parametrize(("fixture", "system"), [("smtp_cluster", "darwin"), ("mesh", "win32")])
def test_a_fixture_says_in_one_line_that_it_cannot_run_on_a_system(pytester, monkeypatch, fixture, system):
    monkeypatch.setattr(f"{PLUGIN}.sys", SimpleNamespace(platform=system))
    pytester.makepyfile(f"def test_it({fixture}): pass")
    result = pytester.runpytest_inprocess("-p", PLUGIN, *QUIET)
    result.stdout.fnmatch_lines(["*ERROR at setup*", f"the fixture {fixture} needs Linux*", "=*"], consecutive=True)


@pytest.mark.parametrize("entry_point", [True, False], ids=["with the entry point", "alone"])
@pytest.mark.parametrize("by_option", [True, False], ids=["option", "conftest"])
def test_the_plugin_loads_by_its_name(
    pytester: pytest.Pytester, monkeypatch: pytest.MonkeyPatch, by_option: bool, entry_point: bool
) -> None:
    installed = pytester.mkdir("smtpmesh.dist-info")
    (installed / "METADATA").write_text("Name: smtpmesh\n")
    (installed / "entry_points.txt").write_text(f"[pytest11]\nsmtpmesh = {PLUGIN}\n")
    pytester.syspathinsert()
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "" if entry_point else "1")
    pytester.makeconftest("" if by_option else f"pytest_plugins = {[PLUGIN]}")
    pytester.makepyfile(test_example="import pytest\n@pytest.mark.mesh(seed=7)\ndef test_it(mesh): mesh.host('s1', 40)")
    options = [f"-p{PLUGIN}"] if by_option else []
    pytester.runpytest_inprocess(*options, *QUIET, "-q", "--strict-markers").assert_outcomes(passed=1)


@pytest.mark.slow
def test_a_failure_shows_the_timeline(pytester: pytest.Pytester) -> None:
    pytester.makepyfile(
        test_example="""
        def test_hope(mesh):
            mesh.host("s1", capacity_mps=5)
            mesh.relay("a", exits=["s1"])
            mesh.load("a", rate_mps=3)
            mesh.kill("s1", at=2.0)
            mesh.run(5)
            assert mesh.queued == 0
        """
    )
    result = pytester.runpytest_inprocess("-p", PLUGIN, *QUIET)
    result.assert_outcomes(failed=1)
    result.stdout.fnmatch_lines(["*simulated mesh*", "*2.0 s kill s1*", "lost      0"])


@pytest.mark.slow
def test_a_project_with_modules_of_the_same_names_is_not_disturbed(pytester: pytest.Pytester) -> None:
    (pytester.mkpydir("gossip") / "chat.py").write_text("WORD = 'hello'\n")
    pytester.makepyfile(
        router="def route(path): return path.upper()",
        test_own="""
        import sys

        import router
        from gossip.chat import WORD

        def test_own_modules():
            assert router.route(WORD) == "HELLO"
            assert "smtp_edge.pytest_plugin" in sys.modules
            assert not {"smtp_edge.simulation", "grpc", "networkx"} & set(sys.modules)

        def test_the_real_cluster(smtp_cluster):
            assert smtp_cluster.routes()["default"]["main"].state == "up"
            test_own_modules()
        """,
        test_mesh="def test_that_needs_the_simulator(mesh): mesh.host('s1')",
    )
    result = pytester.runpytest_subprocess("-p", PLUGIN, *QUIET)
    result.assert_outcomes(passed=2, errors=1)
    gossip, router = pytester.path / "gossip" / "__init__.py", pytester.path / "router.py"
    hidden = f"'gossip', which {gossip} hides and 'router', which {router} hides"
    assert f"the fixture mesh needs smtpmesh's own package {hidden}" in result.stdout.str()
