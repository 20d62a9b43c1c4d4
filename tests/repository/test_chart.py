"""The Helm chart renders configurations that load, and the plain manifests are current. `bench chart` runs it."""

import json
import os
import re
import shlex
import shutil
import subprocess
import sys
import textwrap
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import yaml

from smtp_edge.cli.operate import pod
from smtp_edge.config.load import load_configuration
from smtp_edge.config.settings import Settings
from smtp_edge.core.send.credential_files import CredentialFiles, Login
from smtp_edge.daemon.process import STOP_MAX_S
from tests.manual import chart_keys
from tests.repository.manifests import (
    ALERTS,
    ALERTS_OF_CHART,
    CHART,
    DEPLOY,
    HELM,
    MANIFESTS,
    VALUE_SETS,
    build_heading,
    render,
    render_plain,
)

USUAL = VALUE_SETS["copies"]
FROM_SECRET = {"host": "smtp.example.net", "existingSecret": "provider", "existingSecretUserKey": "username"}
STALE = "run: .venv/bin/python -m tests.repository.manifests"
KINDS_WITH_PODS = ("StatefulSet", "Job", "Pod")
Load = Callable[[str], Settings]


def needs_helm(test: Any) -> Any:
    reason = "needs helm (conda-forge's kubernetes-helm)"
    return pytest.mark.slow(pytest.mark.skipif(shutil.which(HELM) is None, reason=reason)(test))


@pytest.fixture
def load(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Load:
    """A function that loads the configuration in some manifests as their first pod does."""
    monkeypatch.setenv("POD_NAME", "smtpmesh-0")

    def load(manifests: str) -> Settings:
        for name, text in re.findall(r"(?m)^  (\w+\.toml): \|\n((?:    .*\n|\n)+)", manifests):
            (tmp_path / name).write_text(textwrap.dedent(text), "utf-8")
        return load_configuration(tmp_path / "node.toml", files=False)[0]

    return load


def test_the_manifests_and_the_alerts_are_current() -> None:
    assert MANIFESTS.read_text("utf-8").startswith(build_heading()), STALE
    assert ALERTS_OF_CHART.read_bytes() == ALERTS.read_bytes(), STALE
    assert chart_keys.KEYS.read_text("utf-8") == chart_keys.render(), "run: python3 deploy/run.py reference"


def test_the_chart_is_not_older_than_the_release() -> None:
    versions = re.findall(r"(?m)^(?:version|appVersion): (.*)", (CHART / "Chart.yaml").read_text("utf-8"))
    release = (DEPLOY.parent / "smtp_edge/RELEASE").read_text("utf-8")
    assert min([*map(int, it.split("."))] for it in versions) >= [*map(int, release.split("."))]


def test_the_manifests_have_no_secret_and_relay_for_nobody(load: Load) -> None:
    text = MANIFESTS.read_text("utf-8")
    assert "kind: Secret" not in text
    (listener,) = load(text).listener
    assert (listener.allow_networks, listener.relay_domains) == ((), ())


def test_a_pod_has_time_to_drain_and_then_to_stop() -> None:
    text = (CHART / "templates/relays.yaml").read_text("utf-8") + (CHART / "values.yaml").read_text("utf-8")
    text = re.sub(r"\$grace :?=", "terminationGracePeriodSeconds:", text)
    drain_s = max(map(int, re.findall(r"--timeout, (\d+)s", text)))
    graces_s = re.findall(r"terminationGracePeriodSeconds: (\d+)", text.replace("Seconds: 10}", ""))  # not the sidecar
    assert min(map(int, graces_s)) > drain_s + pod.STOP_S > drain_s + STOP_MAX_S


@needs_helm
@pytest.mark.parametrize(
    ("change", "grace_s"),
    [
        ({}, 300),
        ({"replicas": 1}, 300),
        (VALUE_SETS["postgresql"], 150),
        ({"config": {"queue": {"copies": 1}}}, 3600),
        ({"terminationGracePeriodSeconds": 1_000_000}, 1_000_000),
    ],
)
def test_only_a_pod_that_may_leave_the_only_copy_has_a_long_grace_period(change: dict[str, Any], grace_s: int) -> None:
    text = render(USUAL | change)
    assert f"terminationGracePeriodSeconds: {grace_s}\n" in text
    assert f"POD_GRACE_PERIOD, value: {grace_s}s" in text
    assert ("POD_NO_VOLUMES" in text) is (change == VALUE_SETS["postgresql"])


def test_only_the_sidecar_mounts_the_authority() -> None:
    text = MANIFESTS.read_text("utf-8")
    assert text.count("name: authority, mountPath") == 1
    assert text.index("name: sidecar") < text.index("name: authority, mountPath") < text.index("name: relay")


@needs_helm
def test_the_manifests_were_not_edited() -> None:
    assert MANIFESTS.read_text("utf-8") == build_heading() + render_plain(), STALE


@needs_helm
@pytest.mark.parametrize("name", VALUE_SETS)
def test_every_file_that_the_configuration_names_is_mounted(name: str, load: Load) -> None:
    text = render(VALUE_SETS[name])
    named = {str(file.path.parent) for file in load(text).sources.list_used_files()}
    assert named == set(re.findall(r"mountPath: (/secrets/[^,]+)", text))


@needs_helm
def test_the_documented_command_gives_a_provider_with_verified_tls(load: Load) -> None:
    text = (DEPLOY.parent / "docs/deploy.md").read_text("utf-8").partition("\n## Kubernetes\n")[2].replace("\\\n", "")
    (line,) = re.findall(r"helm install (.*)", text)
    command = [HELM, "template", "--kube-version=1.29.0", *shlex.split(line)]
    manifests = subprocess.check_output(command, cwd=DEPLOY.parent, text=True)
    assert set(re.findall(r'image: "(.*)"', manifests)) == set(re.findall(r"docker (?:push|build -t) (\S+)", text))
    settings = load(manifests)
    assert [(host.port, host.tls, host.user) for host in settings.smart_host] == [(587, "starttls", "relay")]
    assert [*map(str, settings.listener[0].allow_networks)] == ["10.244.0.0/16"]


@needs_helm
def test_a_release_may_begin_with_a_digit_although_a_service_may_not() -> None:
    command = [HELM, "template", "1mail", CHART, "--kube-version=1.29.0", "--set=providers.main.host=smtp.example.net"]
    names = re.findall(r"(?m)^  name: (.*)", subprocess.check_output(command, text=True))
    assert {name[0] for name in names} == {"x"}


@needs_helm
def test_the_documented_values_keep_the_clients_of_the_documented_installation(load: Load, tmp_path: Path) -> None:
    _, text = re.findall(r"(?s)```yaml\n(.*?)```", (CHART / "README.md").read_text("utf-8"))
    (values := tmp_path / "values.yaml").write_text(text, "utf-8")
    smtp, submission = load(render(values)).listener
    assert ([*map(str, smtp.allow_networks)], submission.auth_required) == (["10.244.0.0/16"], True)


@needs_helm
async def test_each_provider_takes_its_user_from_its_secret_and_follows_a_change(
    load: Load, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    login = {"host": "smtp.example.net", "existingSecretUserKey": "username"}
    providers = {name: login | {"existingSecret": name} for name in ("a-b", "a.b")}
    manifests = render({"providers": providers}).replace("/secrets/", f"{tmp_path}/")
    for name, path in re.findall(r"name: (\w+_FILE), value: (.*)}", manifests):
        monkeypatch.setenv(name, path)
    for name in providers:
        (tmp_path / name).mkdir()
        (tmp_path / name / "username").write_text(f"{name}\n")
        (tmp_path / name / "password").write_text("first")
    settings = load(manifests)
    hosts = [(host.user, host.port, host.tls) for host in settings.smart_host]
    assert hosts == [("a-b", 587, "starttls"), ("a.b", 587, "starttls")]
    files = CredentialFiles()
    files.configure(settings)
    (tmp_path / "a.b/username").write_bytes(b"\xef\xbb\xbfKEY2\r\n")
    (tmp_path / "a.b/password").write_text("second")
    for watched in files.watched_files:
        await watched.current()
    assert files.find_login("a.b", tmp_path / "a.b/password") == Login("KEY2", "second")


def run_check(values: dict[str, Any], folder: Path) -> tuple[int, list[str]]:
    """Run the Job that checks some values, and return its exit code and lines."""
    objects = list(yaml.safe_load_all(render(values)))
    (files,) = (it for it in objects if it["metadata"]["name"] == "smtpmesh-check")
    (job,) = (it for it in objects if it["metadata"]["name"].startswith("smtpmesh-check-"))
    assert {it["metadata"]["annotations"]["helm.sh/hook"] for it in (files, job)} == {"pre-install,pre-upgrade"}
    for name, text in files["data"].items():
        (folder / name).write_text(text, "utf-8")
    (container,) = job["spec"]["template"]["spec"]["containers"]
    command = [re.sub("^/check", str(folder), word) for word in container["command"]]
    environment = os.environ | {"PATH": str(Path(sys.executable).parent)}
    done = subprocess.run(command, env=environment, stdout=subprocess.PIPE, text=True, check=False)
    return done.returncode, done.stdout.splitlines()


@needs_helm
@pytest.mark.parametrize(
    ("change", "named"),
    [
        (
            {
                "providers": {"main": {**FROM_SECRET, "tls": "ssl", "tls_ca": "/secrets/other/ca.crt"}},
                "allowNetworks": ["10.0.0.0/33"],
                "hostname": "my relay",
                "config": {"limits": {"messages_per_minute": -1}},
            },
            "allowNetworks[0] config.limits.messages_per_minute hostname providers.main.tls providers.main.tls_ca",
        ),
        (
            {
                "dkim": [{"domains": ["example.org"], "selector": "my key", "existingSecret": "dkim"}],
                "queue": {"postgresql": {"url": "postgresql://db/mail?sslmod=require", "existingSecret": "database"}},
                "config": {"listener": [{"name": "office", "listen": ":9427"}]},
            },
            "config.listener dkim[0].selector queue.postgresql.url",
        ),
        ({"providers": {"main": {**FROM_SECRET, "tls": "none"}}}, "providers.main.tls"),
    ],
)
def test_the_check_names_each_value_that_a_node_would_refuse(
    change: dict[str, Any], named: str, tmp_path: Path
) -> None:
    code, lines = run_check(USUAL | change, tmp_path)
    assert (code, sorted(line.partition(":")[0] for line in lines)) == (1, named.split()), lines


@needs_helm
def test_the_check_needs_no_secret_variable_or_volume_of_the_relays(tmp_path: Path) -> None:
    other = {"host": "b.test", "user": "${WHO:-}", "password_file": "/secrets/vault/key", "tls_ca": "/secrets/ca/crt"}
    change = {
        "providers": {"main": FROM_SECRET, "other": other, "third": {"host": "${THIRD_HOST}"}},
        "hostname": "${POD_NAME}.example.org",
        "extraSecrets": ["ca"],
        "extraVolumeMounts": [{"name": "vault", "mountPath": "/secrets/vault"}],
    }
    assert run_check(VALUE_SETS["single"] | change, tmp_path) == (0, ["The values have no mistakes."])


@needs_helm
def test_the_check_uses_a_given_service_account_which_may_have_the_pull_secrets() -> None:
    manifests = render(USUAL | {"serviceAccount": {"create": False, "name": "ours"}})
    assert manifests.count('serviceAccountName: "ours"') == 2


@needs_helm
def test_the_sidecar_gets_no_volumes_option_if_the_pods_have_no_volumes() -> None:
    assert ["--no-volumes" in render(VALUE_SETS[name]) for name in ("single", "postgresql")] == [False, True]


@needs_helm
def test_config_changes_the_sections_of_the_chart_and_adds_others(load: Load) -> None:
    text = 'say "no" \\ <to> {{ this }}: #'
    config = {
        "listener": [
            {"name": "smtp", "size_bytes_max": 104857600, "allow_networks": [], "limits": {"hops_max": 20}},
            {"name": "office", "listen": ":2526"},
        ],
        "route": [{"name": "bulk", "domains": ["*"], "senders": ["news.example"], "via": ["main"]}],
        "access": [{"action": "reject", "sender": ["example.com"], "text": text}],
        "queue": {"cut_through": False},
    }
    manifests = render({**USUAL, "config": config, "ipv6": True})
    settings = load(manifests)
    smtp, office = settings.listener
    assert (smtp.size_bytes_max, smtp.allow_networks, office.listen) == (104857600, (), "[::]:2526")
    assert [route.name for route in settings.route] == ["bulk", "default"]
    assert (settings.queue.copies, settings.queue.cut_through, settings.access[0].text) == (2, False, text)
    assert "port: 2526\n    targetPort: 2526" in manifests


@needs_helm
def test_a_changed_configuration_restarts_the_pods_but_scaling_and_passwords_do_not() -> None:
    password = {"providers": {"main": USUAL["providers"]["main"] | {"password": "second"}}}
    changes = [{}, {"replicas": 5}, password, {"hostname": "relay.example.org"}, {"allowNetworks": []}]
    first, *others = (re.findall(r"checksum/config: (.*)", render(USUAL | change)) for change in changes)
    assert [it == first for it in others] == [True, True, False, False]


@needs_helm
@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"providers": {}}, "name a provider"),
        ({"providers": {"a": {"host": "a.example", "user": "u"}}}, "needs a password"),
        ({"providers": {"a": {"password": "p", "existingSecret": "s"}}}, "remove one"),
        ({"providers": {"a": {"user": "u", "existingSecret": "s", "existingSecretUserKey": "k"}}}, "both a user"),
        ({"providers": {"a": {"password": "p", "existingSecretUserKey": "k"}}}, "needs an existingSecret"),
        ({"providers": {"a": {"user": "u", "password": "one\ntwo"}}}, "one line"),
        ({"providers": {"a": {"user": "u", "password": " "}}}, "not blank"),
        ({"logins": {"existingSecret": "logins"}}, "needs tls"),
        ({"queue": {"postgresql": {"url": "postgresql://smtpmesh:secret@db/mail"}}}, "has a password"),
        ({"queue": {"postgresql": {"url": "postgresql://smtpmesh@db/mail?password=secret"}}}, "has a password"),
        ({"allowNetwork": []}, "allowNetwork"),
        ({"queue": {"copies": 3}}, "copies"),
        ({"config": {"node": {"workers": 2}}}, "config.node cannot be set"),
        ({"config": {"listener": {"name": "smtp"}}}, "must be a list"),
        ({"config": {"listener": [{"name": "more"}]}}, "needs a name, and an address"),
        ({"extraSecrets": ["smtpmesh-authority"]}, "must not read"),
        ({"extraVolumes": [{"name": "x", "secret": {"secretName": "smtpmesh-authority"}}]}, "must not read"),
        ({"extraVolumeMounts": [{"name": "authority", "mountPath": "/x"}]}, "must not read"),
        ({"providers": {"a": {"host": "a.example", "username": "u"}}}, "a.username is unknown; did you mean user"),
        ({"providers": {"a": {"host": "a.example", "prot": 25}}}, "a.prot is unknown; the keys are .* port,"),
        ({"config": {"limits": {"messagesPerMinute": 1}}}, "did you mean messages_per_minute"),
        ({"config": {"routes": [{"via": ["main"]}]}}, "config.routes is unknown; did you mean route"),
        ({"ingress": {"enabled": True}}, "service.type"),
        ({"terminationGracePeriodSeconds": 30}, "at least 150: .* hand its mail over"),
        ({"terminationGracePeriodSeconds": 0}, "at least 150"),
        ({"persistence": {"enabled": False}}, "queue.postgresql.url"),
    ],
)
def test_a_mistake_in_the_values_is_named(change: dict[str, Any], message: str) -> None:
    with pytest.raises(ValueError, match=message):
        render(USUAL | change)


@needs_helm
@pytest.mark.parametrize(
    ("change", "expected"),
    [
        ({"fullnameOverride": "outbound"}, "serviceName: outbound-peers"),
        ({"nameOverride": "relay"}, "serviceName: smtpmesh-relay-peers"),
        ({"replicaCount": 0}, "replicas: 0"),
        ({"global": {"imageRegistry": "m.test"}, "image": {"repository": "r.test/a/b", "tag": "1"}}, '"m.test/a/b:1"'),
        ({"image": {"registry": "r.test", "repository": "a/b", "tag": "1", "digest": "d"}}, '"r.test/a/b:1@d"'),
        ({"global": {"imagePullSecrets": ["pull"]}}, 'imagePullSecrets: [{"name":"pull"}]'),
        ({"extraEnv": {"TZ": "UTC"}}, '- {"name":"TZ","value":"UTC"}'),
        ({"extraEnvFrom": [{"secretRef": {"name": "s"}}]}, 'envFrom: [{"secretRef":{"name":"s"}}]'),
        ({"persistence": {"enabled": True, "size": "1Gi"}}, 'storage: "1Gi"'),
        ({"persistence": {"labels": {"backup": "no"}}}, 'name: data\n      labels: {"backup":"no"}'),
        ({"minReadySeconds": 0}, "minReadySeconds: 0\n"),
        ({"minReadySeconds": None}, "minReadySeconds: 10\n"),
        ({"service": {"type": "NodePort", "nodePorts": {"smtp": "30025"}}}, "nodePort: 30025"),
        ({"service": {"type": "LoadBalancer", "loadBalancerClass": "nlb"}}, 'loadBalancerClass: "nlb"'),
        ({"serviceAccount": {"create": False, "name": "ses"}}, 'subjects: [{kind: ServiceAccount, name: "ses"}]'),
        ({"metrics": {"serviceMonitor": {"enabled": True, "additionalLabels": {"a": "b"}}}}, "    a: b\n"),
        ({"pdb": {"create": True, "minAvailable": 2}}, "spec:\n  minAvailable: 2\n  selector"),
        ({"readinessProbe": {"periodSeconds": 9}}, '"path":"/readyz","port":"metrics"},"periodSeconds":9'),
        ({"providers": {"a": {"host": "a", "existingSecret": "s", "existingSecretKey": "k"}}}, '"/secrets/s/k"'),
    ],
)
def test_the_values_of_other_charts_have_their_usual_effect(change: dict[str, Any], expected: str) -> None:
    assert expected in render(USUAL | change)


@needs_helm
@pytest.mark.parametrize(("kind", "has_default"), [("nodeAffinity", True), ("podAntiAffinity", False)])
def test_only_another_anti_affinity_replaces_that_of_the_chart(kind: str, has_default: bool) -> None:
    text = render(USUAL | {"affinity": {kind: {"own": "rule"}}})
    assert ("own: rule" in text, "topologyKey: kubernetes.io/hostname" in text) == (True, has_default)


@needs_helm
def test_every_object_has_the_namespace_and_the_common_labels() -> None:
    change = {"namespaceOverride": "mail", "commonLabels": {"app.kubernetes.io/name": "x", "owner": "platform"}}
    objects = render(VALUE_SETS["cert-manager"] | change).split("---\n")[1:]
    wanted = ('  namespace: "mail"', "    owner: platform", "    app.kubernetes.io/name: smtpmesh")
    assert {line in text for text in objects for line in wanted} == {True}


@needs_helm
def test_every_pod_has_the_annotations_and_those_that_must_end_can_override_them() -> None:
    change = {"podAnnotations": {"team": "mail", "inject": "on"}, "jobPodAnnotations": {"inject": "off"}}
    objects = yaml.safe_load_all(render(USUAL | change, with_test=True))
    pods = [(it["kind"], it["spec"].get("template", it)) for it in objects if it["kind"] in KINDS_WITH_PODS]
    found = {(kind, *map(it["metadata"]["annotations"].get, ("team", "inject"))) for kind, it in pods}
    assert found == {("StatefulSet", "mail", "on"), ("Job", "mail", "off"), ("Pod", "mail", "off")}


@needs_helm
def test_a_pod_takes_its_zone_from_a_label(load: Load, monkeypatch: pytest.MonkeyPatch) -> None:
    manifests = render(USUAL | {"zone": "east", "zoneLabel": "topology.kubernetes.io/zone"})
    assert load(manifests).node.zone == "east"
    monkeypatch.setenv("POD_ZONE", "west-1a")
    assert load(manifests).node.zone == "west-1a"


@needs_helm
@pytest.mark.parametrize("is_enabled", [True, False])
def test_the_chart_can_be_a_dependency(tmp_path: Path, is_enabled: bool) -> None:
    shutil.copytree(CHART, tmp_path / "charts/smtpmesh")
    dependency = {"name": "smtpmesh", "version": "*", "alias": "relay", "condition": "relay.enabled"}
    chart = {"apiVersion": "v2", "name": "shop", "version": "1.0.0", "dependencies": [dependency]}
    values = {"global": {"imageRegistry": "m.test"}, "relay": USUAL | {"enabled": is_enabled, "replicaCount": 5}}
    (tmp_path / "Chart.yaml").write_text(json.dumps(chart), "utf-8")
    (tmp_path / "values.yaml").write_text(json.dumps(values), "utf-8")
    text = subprocess.check_output([HELM, "template", "shop", tmp_path, "--kube-version=1.29.0"], text=True)
    assert ["replicas: 5" in text, '"m.test/smtpmesh:' in text] == [is_enabled] * 2
