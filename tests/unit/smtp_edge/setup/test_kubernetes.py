"""The certificates of pods, which pods are forgotten, and how long a pod waits before it stops."""

import contextlib
import os
import signal
import subprocess
import sys
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from click.testing import CliRunner, Result

from gossip.pki.identity import Authority, Identity
from smtp_edge.admin.client.answers import UnreachableError
from smtp_edge.admin.client.connection import METHODS
from smtp_edge.cli import cli
from smtp_edge.cli.operate import pod
from smtp_edge.setup.kubernetes import KubernetesError, list_gone, provide_identity
from smtpmesh.admin.v1 import admin_pb2 as pb

NOW = datetime.now(UTC)
MAIL = [pb.ClassBacklog(count=1)]


def make_secret(folder: Path) -> Path:
    folder.mkdir()
    Authority.create("mesh", at=NOW - timedelta(days=700)).save(folder / "tls.crt", folder / "tls.key")
    return folder


def load(folder: Path) -> Identity:
    return Identity.load(folder / "ca.crt", folder / "node.crt", folder / "node.key")


def test_a_pods_id_depends_on_its_name_and_the_authority_alone(tmp_path: Path) -> None:
    one, other = make_secret(tmp_path / "one"), make_secret(tmp_path / "other")
    ids = []
    for number, (name, secret) in enumerate([("mx-0", one), ("mx-0", one), ("mx-1", one), ("mx-0", other)]):
        (folder := tmp_path / str(number)).mkdir()
        provide_identity(name, secret, folder, at=NOW)
        ids.append(load(folder).node_id)
    assert [ids.index(it) for it in ids] == [0, 0, 2, 3]


def test_a_certificate_is_renewed_when_it_is_due_or_the_authority_has_changed(tmp_path: Path) -> None:
    secret = make_secret(tmp_path / "secret")
    assert provide_identity("mx-0", secret, tmp_path, at=NOW - timedelta(days=600))
    running = load(tmp_path)
    assert not provide_identity("mx-0", secret, tmp_path, at=NOW - timedelta(days=100))
    assert provide_identity("mx-0", secret, tmp_path, at=NOW)
    assert running.renew(load(tmp_path))
    assert provide_identity("mx-0", make_secret(tmp_path / "new"), tmp_path, at=NOW)
    assert load(tmp_path).ca_pem == (tmp_path / "new/tls.crt").read_bytes()


@pytest.mark.parametrize(
    ("member", "replicas", "is_gone"),
    [
        ({}, 3, True),
        ({"state": "left"}, 3, True),
        ({}, 4, False),
        ({}, 0, False),
        ({"state": "suspect"}, 3, False),
        ({"since_s": 5}, 3, False),
        ({"name": "other-3"}, 3, False),
        ({"name": "mx-3-4"}, 3, False),
        ({"waiting": MAIL}, 3, False),
        ({"waiting": MAIL, "copied_here": True}, 3, False),
        ({"name": "mx-0", "waiting": MAIL}, 3, True),
    ],
)
def test_a_pod_is_forgotten_if_it_is_gone_and_its_mail_is_safe(
    member: dict[str, Any], replicas: int, is_gone: bool
) -> None:
    usual: dict[str, Any] = {"name": "mx-3", "state": "unreachable", "since_s": 60}
    other = pb.Node(**usual | member)
    own = pb.Node(name="mx-0", state="this node", since_s=60)
    assert list_gone([own, other], "mx-0", replicas, is_replicated=True) == [other] * is_gone


def connect(monkeypatch: pytest.MonkeyPatch, call: Callable[[str, Any], object]) -> None:
    """Let `call` answer in place of the pod's relay."""
    client = SimpleNamespace(**{method: partial(call, method) for method in METHODS})
    monkeypatch.setattr(pod, "open_client", lambda *_: contextlib.nullcontext(client))


@pytest.mark.parametrize(
    ("state", "has_copies", "options", "is_forgotten"),
    [
        ("left", False, [], True),
        ("unreachable", False, [], False),
        ("unreachable", True, [], True),
        ("unreachable", False, ["--no-volumes"], True),
    ],
)
def test_a_killed_pod_is_not_forgotten_if_its_volume_may_have_the_only_copy_of_mail(
    state: str,
    has_copies: bool,
    options: list[str],
    is_forgotten: bool,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    calls = list[str]()
    answers = {
        "ListNodes": pb.ListNodesResponse(nodes=[pb.Node(name="mx-3", state=state, since_s=60)]),
        "GetStatus": pb.GetStatusResponse(copies=pb.SecondCopies(wanted=has_copies)),
    }

    def call(method: str, _request: object) -> object:
        calls.append(method)
        return answers.get(method)

    connect(monkeypatch, call)
    monkeypatch.setattr(pod, "time", SimpleNamespace(sleep=lambda _: sys.exit(0)))
    monkeypatch.setattr("smtp_edge.cli.operate.pod.read_replicas", lambda _: 3)
    (config := tmp_path / "node.toml").touch()
    command = ["pod", "sidecar", str(make_secret(tmp_path / "secret")), "--name=mx-0", f"--config={config}", *options]
    assert CliRunner().invoke(cli, command).exit_code == 0
    assert ("ForgetNode" in calls) is is_forgotten


@pytest.mark.parametrize(
    ("replicas", "keeper", "silent", "checks"),
    [
        ([3], {}, "", 1),
        ([None], {}, "", 1),
        ([2, None, 2], {}, "", 4),
        ([2, 3], {}, "", 2),
        ([2], {"keeps_copies": True}, "", 1),
        ([2, 2, 2], {"keeps_copies": True, "draining": True}, "", 4),
        ([2, 2, 2, 2], {}, "DrainNode", 4),
        ([2, 2, 2], {}, "GetDrain", 4),
        ([2, 2], {"keeps_copies": True}, "ListNodes", 2),
        ([3], {}, "GetDrain", 1),
    ],
)
def test_only_a_removed_pod_waits_until_its_mail_is_safe(
    replicas: list[int | None], keeper: dict[str, Any], silent: str, checks: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The queue is empty at the fourth check. None stands for an API server that does not answer.

    The relay does not answer the first call of the method `silent`.
    """
    calls, counts = list[str](), iter(replicas)

    def call(method: str, _request: object) -> object:
        calls.append(method)
        if method == silent and calls.count(method) == 1:
            raise UnreachableError("no answer")
        if method == "ListNodes":
            return pb.ListNodesResponse(nodes=[pb.Node(**keeper)])
        return pb.GetDrainResponse(done=calls.count("GetDrain") == 4)

    def read_replicas(_pod: str) -> int:
        if (count := next(counts)) is None:
            raise KubernetesError("no answer")
        return count

    connect(monkeypatch, call)
    monkeypatch.setattr(
        pod, "time", SimpleNamespace(monotonic=iter(range(0, 1000, 100)).__next__, sleep=lambda _: None)
    )
    monkeypatch.setattr("smtp_edge.cli.operate.pod.read_replicas", read_replicas)
    assert CliRunner().invoke(cli, ["pod", "drain", "--name", "mx-2"]).exit_code == 0
    assert (calls.count("DrainNode"), calls.count("GetDrain")) == (1 + (silent == "DrainNode"), checks)


class StoppingPod:
    """A pod whose mail never leaves, in virtual time. `members` gives the other members at a time."""

    def __init__(
        self, monkeypatch: pytest.MonkeyPatch, replicas: int | None, members: Callable[[float], list[pb.Node]]
    ) -> None:
        self.now = 0.0
        self.drained_at: float | None = None
        self._replicas = replicas
        self._members = members
        connect(monkeypatch, self._call)
        monkeypatch.setattr(pod, "time", SimpleNamespace(monotonic=lambda: self.now, sleep=self._sleep))
        monkeypatch.setattr("smtp_edge.cli.operate.pod.read_replicas", self._read_replicas)

    def stop(self, name: str, **variables: str) -> Result:
        return CliRunner().invoke(cli, ["pod", "drain"], env={"POD_NAME": name, "POD_GRACE_PERIOD": "300s"} | variables)

    def _sleep(self, seconds: float) -> None:
        self.now += seconds
        assert self.now < 1000, "the pod never stops"

    def _read_replicas(self, _pod: str) -> int:
        if self._replicas is None:
            raise KubernetesError("no answer")
        return self._replicas

    def _call(self, method: str, _request: object) -> object:
        if method == "DrainNode":
            self.drained_at = self.now
        if method == "ListNodes":
            return pb.ListNodesResponse(nodes=[pb.Node(state="this node"), *self._members(self.now)])
        return pb.GetDrainResponse(waiting=1)


@pytest.mark.parametrize(
    ("name", "replicas", "other", "stopped_at"),
    [
        ("mx-0", 1, None, 3),
        ("mx-0", None, None, 3),
        ("mx-2", 3, {"state": "left"}, 3),
        ("mx-2", 3, {"state": "unreachable"}, 3),
        ("mx-2", 0, {"state": "up", "draining": True}, 3),
        ("mx-2", 3, {"state": "suspect"}, 60),
        ("mx-0", 3, {"state": "up"}, 60),
        ("mx-2", None, None, 60),
    ],
)
def test_a_pod_that_will_return_waits_only_if_another_can_take_its_mail(
    name: str, replicas: int | None, other: dict[str, Any] | None, stopped_at: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    stopping = StoppingPod(monkeypatch, replicas, lambda _: [pb.Node(name="mx-1", **other)] if other else [])
    assert (stopping.stop(name).exit_code, stopping.drained_at, stopping.now) == (0, 3, stopped_at)


@pytest.mark.parametrize(("left_at", "drained_at"), [(20, 30), (500, 60)])
def test_the_only_pod_that_stays_accepts_mail_until_the_removed_ones_have_ended(
    left_at: float, drained_at: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    def list_members(now: float) -> list[pb.Node]:
        return [pb.Node(name="mx-1", draining=True, state="up" if now < left_at else "left", since_s=now - left_at)]

    stopping = StoppingPod(monkeypatch, 1, list_members)
    assert (stopping.stop("mx-0").exit_code, stopping.drained_at, stopping.now) == (0, drained_at, drained_at)


@pytest.mark.parametrize(
    ("name", "replicas", "is_unready", "drained_at"),
    [("mx-1", 1, True, 15), ("mx-0", 1, False, 3), ("mx-1", 2, False, 3), ("mx-1", None, False, 3)],
)
def test_a_removed_pod_is_unready_before_it_drains_if_only_one_pod_stays(
    name: str, replicas: int | None, is_unready: bool, drained_at: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    stopping = StoppingPod(monkeypatch, replicas, lambda _: [])
    stopping.stop(name, POD_UNREADY_FILE=str(tmp_path / "unready"))
    assert ((tmp_path / "unready").exists(), stopping.drained_at) == (is_unready, drained_at)


def test_a_removed_pod_stops_before_it_is_killed_and_says_where_its_mail_is(monkeypatch: pytest.MonkeyPatch) -> None:
    stopping = StoppingPod(monkeypatch, 2, lambda _: [])
    result = stopping.stop("mx-2")
    assert (result.exit_code, stopping.now) == (1, 220)
    assert "data-mx-2" in result.output
    assert "kubectl scale statefulset/mx --replicas=3" in result.output


def test_a_removed_pod_without_a_volume_waits_only_for_the_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    stopping = StoppingPod(monkeypatch, 2, lambda _: [])
    assert (stopping.stop("mx-2", POD_NO_VOLUMES="true").exit_code, stopping.now) == (0, 60)


@pytest.mark.parametrize(
    ("member", "reports"),
    [
        ({}, 1),
        ({"state": "unreachable", "waiting": []}, 1),
        ({"waiting": []}, 0),
        ({"since_s": 25}, 0),
        ({"name": "mx-1"}, 0),
    ],
)
def test_the_sidecar_reports_the_volume_of_a_removed_pod_with_mail_once(
    member: dict[str, Any], reports: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    usual: dict[str, Any] = {"name": "mx-3", "state": "left", "since_s": 60, "waiting": MAIL}
    answers = {
        "ListNodes": pb.ListNodesResponse(nodes=[pb.Node(**usual | member)]),
        "GetStatus": pb.GetStatusResponse(),
    }
    connect(monkeypatch, lambda method, _request: answers.get(method))
    goes_on = iter([True, False])
    monkeypatch.setattr(pod, "time", SimpleNamespace(sleep=lambda _: next(goes_on) or sys.exit(0)))
    monkeypatch.setattr("smtp_edge.cli.operate.pod.read_replicas", lambda _: 3)
    (config := tmp_path / "node.toml").touch()
    command = ["pod", "sidecar", str(make_secret(tmp_path / "secret")), "--name=mx-0", f"--config={config}"]
    result = CliRunner().invoke(cli, command)
    assert (result.exit_code, result.output.count("volume claim data-mx-")) == (0, reports)


def test_outside_a_pod_the_command_says_what_is_missing() -> None:
    result = CliRunner().invoke(cli, ["pod", "authority", "mine"], env={"KUBERNETES_SERVICE_HOST": None})
    assert result.exit_code == 1
    assert "only a pod with a service account" in result.output


@pytest.mark.slow
@pytest.mark.skipif(os.geteuid() != 0, reason="needs root, for a PID namespace")
def test_the_sidecar_writes_a_certificate_and_ends_on_sigterm_as_a_containers_first_process(tmp_path: Path) -> None:
    (tmp_path / "node.toml").write_text('[node]\nname = "mx-0"\n')
    sidecar = [sys.executable, "-m", "smtp_edge.cli", "pod", "sidecar", str(make_secret(tmp_path / "secret"))]
    command = ["unshare", "--pid", "--kill-child", *sidecar, "--name=mx-0", f"--config={tmp_path}/node.toml"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, start_new_session=True) as process:
        try:
            assert process.stdout is not None
            assert process.stdout.readline() == b"mx-0 has a new certificate.\n"
            os.killpg(process.pid, signal.SIGTERM)  # unshare itself ignores it
            process.wait(60)
        finally:
            process.kill()
    assert load(tmp_path).name == "mx-0"
