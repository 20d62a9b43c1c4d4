"""A pytest plugin with two fixtures for failover tests, whose timelines it prints when a test fails.

    smtp_cluster    real nodes and stand-in providers on loopback, to which an application can send mail
    mesh            a simulated cluster in virtual time

The marker of the same name gives a fixture its arguments, with paths relative to pytest's root folder. pytest loads
this module in every project that has smtpmesh installed, so it imports the rest only when a test asks for a fixture.
"""

import contextlib
import inspect
import os
import sys
import warnings
from annotationlib import Format
from collections.abc import Generator, Iterator, Mapping, Sequence
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest

import smtp_edge

if TYPE_CHECKING:
    from smtp_edge.simulation import Mesh
    from smtp_edge.testing import SmtpCluster
    from smtp_edge.testing.fixture.launcher import Launcher
    from smtp_edge.testing.fixture.values import Request

SIBLING_PACKAGES = ("gossip", "router")
"""Packages that smtpmesh installs beside `smtp_edge`, under names that a project may use for its own modules."""
PYTEST_MIN = 7
"""The oldest pytest that can run the fixtures. An older one must still load this module, for its other tests."""
CLUSTER = "_smtpmesh_cluster"
"""The attribute of a test's item that holds its cluster. An old pytest has no stash."""
NAMES = ("smtpmesh", __name__)
"""The names under which pytest may load this module: that of the entry point, and that of `-p` or `pytest_plugins`."""


def pytest_addoption(pluginmanager: pytest.PytestPluginManager) -> None:
    """Stop pytest from loading this module again under its other name, which pytest would treat as an error."""
    for name in NAMES:
        if not pluginmanager.has_plugin(name):
            pluginmanager.set_blocked(name)


def pytest_configure(config: pytest.Config) -> None:
    """Register the markers with pytest."""
    config.addinivalue_line("markers", "mesh(**arguments): arguments of smtp_edge.simulation.Mesh for the fixture mesh")
    config.addinivalue_line("markers", "smtp_cluster(path, nodes=2, sinks=[], settings=''): configures that fixture")


def _require_pytest() -> None:
    if int(pytest.__version__.partition(".")[0]) < PYTEST_MIN:
        pytest.fail(f"smtpmesh's fixtures need pytest {PYTEST_MIN} or newer, not {pytest.__version__}", pytrace=False)


@pytest.fixture(scope="session")
def _smtp_cluster_launcher() -> Iterator[Launcher]:
    """Provide the process that starts the clusters of all tests, so that only the first one waits for imports."""
    _require_pytest()
    if sys.platform != "linux":
        pytest.fail(f"the fixture smtp_cluster needs Linux, and this system is {sys.platform}", pytrace=False)
    from smtp_edge.testing.fixture.launcher import Launcher

    with contextlib.closing(Launcher()) as launcher:
        yield launcher


@pytest.fixture
def smtp_cluster(request: pytest.FixtureRequest, _smtp_cluster_launcher: Launcher) -> Iterator[SmtpCluster]:
    """Provide new nodes and stand-in providers on loopback. `smtpmesh docs testing-failover` describes them."""
    from smtp_edge.testing import ClusterError, FailoverWarning, SmtpCluster
    from smtp_edge.testing.errors import RoutingLeftOutWarning

    marker = request.node.get_closest_marker("smtp_cluster", pytest.mark.smtp_cluster.mark)
    signature = inspect.signature(_build_request, annotation_format=Format.FORWARDREF)
    try:
        arguments = signature.bind(request.config.rootpath, *marker.args, **marker.kwargs)
    except TypeError as error:
        raise pytest.fail.Exception(f"the marker smtp_cluster: {error}", pytrace=False) from None
    wanted = _build_request(*arguments.args, **arguments.kwargs)
    try:
        cluster = SmtpCluster(_smtp_cluster_launcher, wanted)
        if cluster.doubts:
            warnings.warn_explicit("\n".join(cluster.doubts), RoutingLeftOutWarning, str(wanted.path), 0)
        setattr(request.node, CLUSTER, cluster)
        yield cluster
        cluster.check_waits()
    except (ClusterError, FailoverWarning) as error:
        raise pytest.fail.Exception(str(error), pytrace=False) from None
    finally:
        with contextlib.suppress(ClusterError):
            _smtp_cluster_launcher.call("close")


def _build_request(
    root: Path,
    path: str | Path = "",
    *,
    nodes: int | Mapping[str, Sequence[str]] = 2,
    sinks: Sequence[str] = (),
    settings: str = "",
) -> Request:
    """Build the request for a cluster from the arguments of its marker."""
    from smtp_edge.testing.fixture.values import DEFAULT_FILE, Request

    import_paths = list(map(os.path.abspath, sys.path))
    return Request(root / (path or DEFAULT_FILE), nodes, sinks, settings, dict(os.environ), import_paths)


@pytest.fixture
def mesh(request: pytest.FixtureRequest) -> Iterator[Mesh]:
    """Provide a simulated mesh, empty or read from a file, and close it after the test."""
    _require_pytest()
    if sys.platform == "win32":
        pytest.fail("the fixture mesh needs Linux or another Unix, and this system is Windows", pytrace=False)
    hiding = [f"{name!r}, which {file} hides" for name in SIBLING_PACKAGES if (file := find_hiding_file(name))]
    if hiding:
        remedy = "`smtpmesh docs testing-failover` has the remedy"
        pytest.fail(f"the fixture mesh needs smtpmesh's own package {' and '.join(hiding)}; {remedy}", pytrace=False)
    from smtp_edge.simulation import Mesh, read_mesh

    marker = request.node.get_closest_marker("mesh")
    arguments = dict(marker.kwargs) if marker is not None else {}
    if marker is not None and marker.args:
        (arguments["topology"],) = marker.args
    if "topology" in arguments:
        for key in {"topology", "scenario"} & arguments.keys():
            arguments[key] = request.config.rootpath / arguments[key]
        made = read_mesh(**arguments)
    else:
        made = Mesh(**arguments)
    with made:
        yield made


def find_hiding_file(package: str) -> Path | None:
    """Return the file that Python imports instead of a package of smtpmesh, or None if it imports the right one."""
    loaded = sys.modules.get(package)
    spec = find_spec(package) if loaded is None else None
    file = getattr(loaded, "__file__", None) or (spec.origin if spec is not None else None)
    expected = Path(smtp_edge.__file__).resolve().parents[1] / package / "__init__.py"
    return None if file is None or Path(file).resolve() == expected else Path(file)


@pytest.hookimpl(trylast=True)
def pytest_runtest_call(item: pytest.Item) -> None:
    """Warn if a test has passed without meeting its faults. pytest does not get here after a failure."""
    if not hasattr(item, CLUSTER):
        return
    from smtp_edge.testing import FailoverWarning

    try:
        getattr(item, CLUSTER).check_faults()
    except FailoverWarning as error:  # the project has made the warning an error
        raise pytest.fail.Exception(f"FailoverWarning: {error}", pytrace=False) from None


@pytest.hookimpl(hookwrapper=True)
def pytest_runtest_makereport(item: pytest.Item, call: pytest.CallInfo[None]) -> Generator[None, Any]:
    """Show what the cluster or the mesh did when a test of it fails."""
    outcome = yield
    report = outcome.get_result()
    if call.when != "call" or report.passed:
        return
    if report.failed and hasattr(item, CLUSTER):
        report.sections += _describe_cluster(getattr(item, CLUSTER))
    simulated = getattr(item, "funcargs", {}).get("mesh")
    if simulated is None or not type(simulated).__module__.startswith("smtp_edge.simulation"):
        return
    from smtp_edge.simulation.report import build_report, render

    simulated.close()  # the test ended early, so a simulated failure that never happened is not an error
    if report.failed and simulated.now > 0:
        report.sections.append(("simulated mesh", render(build_report(simulated))))


def _describe_cluster(cluster: SmtpCluster) -> Iterator[tuple[str, str]]:
    """Yield the title and the text of each section that a cluster adds to the report of a failed test."""
    from smtp_edge.testing import ClusterError

    with contextlib.suppress(ClusterError):
        yield "smtp_cluster: timeline", cluster.timeline()
        if cluster.left_out:
            yield "smtp_cluster: left out", "\n".join(cluster.left_out)
        for name, node in cluster.nodes.items():
            yield f"smtp_cluster: log of {name}", node.log
