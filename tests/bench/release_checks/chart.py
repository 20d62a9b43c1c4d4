"""Runs the Helm chart on a real kubelet, and exits with 1 if a step fails or accepted mail does not arrive.

    python3 deploy/run.py bench chart --image FILE [SET ...]

FILE is the image as `docker save` writes it. The trial needs root, and names the programs that it lacks. The sets of
values `copies`, `single`, `postgresql` and `cert-manager` are installed, tested, upgraded and uninstalled under the Pod
Security level "restricted". With the first three, mail waits for a provider that defers it while pods restart, lose
their volume, and go from 3 to 5 to 2 replicas. `manifests` applies the plain manifests.

The other sets run under steady mail, with a provider that defers it half of the time. They also fail if a message
arrives twice, or if a client is refused while two pods exist.

    changes   a rotated login, a mistyped value, scaling to one pod, and a restart of that pod
    hung      a frozen pod is deleted
    stranded  a removed pod has held mail when its grace period ends
    upgrade   from the chart and image of `--earlier`, and back with `helm rollback`; only if that option is given

cert-manager and the Prometheus Operator do not run: their kinds are declared without a schema, and the trial writes the
Secret that cert-manager would.
"""

import argparse
import base64
import contextlib
import glob
import json
import logging
import os
import re
import shutil
import smtplib
import ssl
import sys
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import dkim
from aiosmtpd.controller import Controller
from aiosmtpd.smtp import AuthResult

from smtp_edge.auth.users import hash_password
from tests.bench.lab import kubernetes
from tests.bench.lab.kubernetes import ADDRESS, IMAGE, TrialError, apply, get, make_certificate, run, wait_for
from tests.repository.manifests import CHART, MANIFESTS, VALUE_SETS

KINDS = {"cert-manager.io": ("Issuer", "Certificate"), "monitoring.coreos.com": ("ServiceMonitor", "PrometheusRule")}
SEND_PAUSE_S = 0.5
OUTAGE_S = 15.0
"""The length of a provider's outage, and of the time between two."""
RESTART_MAX_S = 45.0
"""How long the only pod may refuse clients while it is replaced. A drain alone would take a minute."""
LOGIN = {"existingSecret": "provider", "existingSecretUserKey": "username"}
STEADY = {"providers": {"main": LOGIN}, "allowNetworks": VALUE_SETS["copies"]["allowNetworks"]}
SETS = {
    **VALUE_SETS,
    "changes": STEADY,
    "hung": STEADY,
    "stranded": {**STEADY, "queue": {"copies": 1}, "terminationGracePeriodSeconds": 150},
    "upgrade": VALUE_SETS["copies"],
}


class Provider:
    """A smart host that wants TLS and a login, and counts the messages whose DKIM signature is right."""

    def __init__(self) -> None:
        self.logins = {"relay:first"}
        self.wrong_logins = list[str]()
        self.defers = False
        self.arrived = Counter[str]()
        logging.getLogger("mail.log").setLevel(logging.CRITICAL)  # aiosmtpd logs logins and refused handshakes
        self.files = make_certificate("provider", "-subj", "/CN=provider", "-addext", f"subjectAltName=IP:{ADDRESS}")
        self.dkim_key = run("openssl", "genrsa", "2048")
        public = "".join(run("openssl", "rsa", "-pubout", stdin=self.dkim_key).splitlines()[1:-1])
        self._record = f"v=DKIM1; p={public}".encode()
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        tls.load_cert_chain("provider.crt", "provider.key")
        login: dict[str, Any] = {"tls_context": tls, "authenticator": self._log_in, "auth_required": True}
        Controller(self, ADDRESS, 587, ready_timeout=60, **login).start()

    def _log_in(self, *arguments: Any) -> AuthResult:
        given = f"{arguments[-1].login.decode()}:{arguments[-1].password.decode()}"
        if given not in self.logins:
            self.wrong_logins.append(given)
        return AuthResult(success=given in self.logins, handled=False, auth_data=given)

    async def handle_DATA(self, _server: object, session: Any, envelope: Any) -> str:
        if session.auth_data not in self.logins:
            return "421 4.7.0 log in again"
        if self.defers:
            return "451 4.3.0 try again later"
        if dkim.verify(envelope.content, dnsfunc=lambda *_, **__: self._record):
            self.arrived.update(envelope.rcpt_tos)
        return "250 2.0.0 taken"


class Release:
    """One installation of the chart in a namespace of its own, and the mail that it has accepted."""

    def __init__(self, name: str, provider: Provider) -> None:
        self.name, self.provider, self.accepted = name, provider, list[str]()
        self.address, self._count, self._began = "", 0, time.monotonic()
        self.refused = list[tuple[float, int]]()
        """The time of each refusal under `load`, with the number of pods."""
        provider.logins = {"relay:first"}
        provider.wrong_logins.clear()
        provider.defers = False
        labels = {f"pod-security.kubernetes.io/{mode}": "restricted" for mode in ("enforce", "warn")}
        apply({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name, "labels": labels}})
        run("kubectl", "config", "set-context", "--current", "--namespace", name)
        kubernetes.add_volumes(Path.cwd(), 6)
        put_secret("provider", {"username": "relay", "password": "first"})
        put_secret("provider-ca", {"ca.crt": provider.files["tls.crt"]})
        put_secret("dkim", {"dkim.pem": provider.dkim_key})
        put_secret("tls", provider.files)
        put_secret("logins", {"users": f"shop:{hash_password('secret')}\n"})
        put_secret("database", {"password": "secret"})

    def report(self, text: str) -> None:
        print(f"{self.name}: {time.monotonic() - self._began:4.0f} s  {text}", flush=True)

    def helm(self, command: str, *settings: str, chart: Path = CHART) -> None:
        """Install or upgrade the release, and wait for its pods."""
        own = {
            "image": {"repository": IMAGE, "tag": "trial"},
            "providers": {"main": {"host": ADDRESS, "tls_ca": "/secrets/provider-ca/ca.crt"}},
            "extraSecrets": ["provider-ca"],
            "dkim": [{"domains": ["example.org"], "selector": "mesh", "existingSecret": "dkim"}],
            "config": {"queue": {"retry_max_s": 15}, "router": {"login_first_s": 5, "refused_max_s": 10}},
        }
        Path("set.json").write_text(json.dumps(SETS[self.name]))
        files = ("--values=set.json", "--values=-", *(f"--set={setting}" for setting in settings))
        run("helm", command, "smtpmesh", chart, *files, stdin=json.dumps(own))
        run("kubectl", "rollout", "status", "statefulset/smtpmesh", "--timeout=8m")

    def send(self, address: str = "", *, login: bool = False) -> bool:
        """Offer a message to the Service or to the pod at `address`, and return True if it was accepted."""
        self._count += 1
        recipient = f"{self.name}-{self._count}@example.net"
        port = 2525 if address else 587 if login else 25
        try:
            with smtplib.SMTP(address or self.address, port, "client.example.org", timeout=30) as client:
                if login:
                    client.starttls()
                    client.login("shop", "secret")
                client.sendmail("ann@example.org", recipient, f"From: ann@example.org\r\nTo: {recipient}\r\n\r\nHi\r\n")
                self.accepted.append(recipient)
        except OSError:
            pass
        return recipient in self.accepted

    def send_to_each(self) -> None:
        for pod in list_pods():
            wait_for("a pod to accept mail", lambda pod=pod: self.send(pod["status"]["podIP"]))  # type: ignore[misc]

    @contextlib.contextmanager
    def load(self) -> Iterator[None]:
        """Go on sending mail to the Service."""
        stop = threading.Event()

        def send() -> None:
            while not stop.wait(SEND_PAUSE_S):
                if not self.send():
                    self.refused.append((time.monotonic(), len(list_pods())))

        (thread := threading.Thread(target=send)).start()
        try:
            yield
        finally:
            stop.set()
            thread.join()

    @contextlib.contextmanager
    def steady_mail(self, replicas: int, text: str) -> Iterator[None]:
        """Send mail while the provider has outages. Then check the arrivals, and the refusals with several pods."""
        stop = threading.Event()

        def toggle() -> None:
            while not stop.wait(OUTAGE_S):
                self.provider.defers = not self.provider.defers

        self.refused.clear()
        self.provider.defers = True
        (thread := threading.Thread(target=toggle)).start()
        try:
            with self.load():
                yield
        finally:
            stop.set()
            thread.join()
        needless = sum(pods > 1 for _, pods in self.refused)
        self.settle(replicas, f"{text}; {len(self.refused)} clients refused, {needless} of them with two pods or more")
        expect(not needless, "a client was refused while two pods existed")
        expect(all(self.provider.arrived[it] == 1 for it in self.accepted), "a message has arrived twice")

    def settle(self, replicas: int, text: str) -> None:
        """Wait until all mail has arrived, and the relays form one cluster without a warning."""
        self.provider.defers = False
        wait_for("the accepted mail", lambda: all(self.provider.arrived[it] for it in self.accepted))
        wait_for("removed pods to be forgotten", lambda: len(list_members()) == replicas)
        wait_for("health", lambda: ask(0, "health", "--everywhere"))
        twice = sum(self.provider.arrived[it] > 1 for it in self.accepted)
        self.report(f"{text}: all {len(self.accepted)} messages arrived with a signature, {twice} of them twice")

    def run(self) -> None:
        """Install, test, upgrade and uninstall the release."""
        if self.name == "cert-manager":
            files = make_certificate("authority", "-subj", "/CN=mesh")
            put_secret("smtpmesh-authority", files | {"tls.key": run("openssl", "ec", stdin=files["tls.key"])})
        self.helm("install")
        self.address = get("service", "smtpmesh")["spec"]["clusterIP"]
        authority = get("secret", "smtpmesh-authority")["data"]
        run("helm", "test", "smtpmesh", "--logs")
        self.send_to_each()
        self.settle(3, "installed")
        members = list_members()
        files = run(
            "kubectl", "exec", "smtpmesh-0", "--", "sh", "-c", "cat /authority/* /identity/* /secrets/*/*; true"
        )
        expect(base64.b64decode(authority["tls.key"]).decode() not in files, "the relay can read the authority's key")
        if "logins" in VALUE_SETS[self.name]:
            expect(self.send(login=True), "a client that logs in is refused")
            self.provider.logins = {"relay:second"}
            put_secret("provider", {"password": "second"})
            self.send_to_each()
            self.settle(3, "changed the provider's password")
        has_faults = self.provider.defers = self.name != "cert-manager"
        with self.load():
            self.helm("upgrade", "hostname=relay.example.org")
            expect(get("secret", "smtpmesh-authority")["data"] == authority, "the upgrade has replaced the authority")
            self.report("upgraded with a rolling restart")
            if has_faults:
                self.lose_volume()
                wait_for("the same members", lambda: list_members() == members)
        self.settle(3, "restarted")
        if has_faults:
            self.scale()
        else:
            self.renew_authority()
            authority = get("secret", "smtpmesh-authority")["data"]
        self.uninstall()
        expect(get("secret", "smtpmesh-authority")["data"] == authority, "the authority went with the release")

    def install(self, *settings: str, chart: Path = CHART) -> None:
        self.helm("install", *settings, chart=chart)
        self.address = get("service", "smtpmesh")["spec"]["clusterIP"]
        self.send_to_each()
        self.settle(3, "installed")

    def uninstall(self) -> None:
        run("helm", "uninstall", "smtpmesh")
        run("kubectl", "delete", "pod", "smtpmesh-test", "--ignore-not-found")
        wait_for("the pods to end", lambda: not get("pods")["items"])
        self.report("uninstalled")

    def try_changes(self) -> None:
        """Rotate the login, mistype a value, scale to one pod, and restart that pod while mail waits."""
        self.install()
        with self.steady_mail(3, "rotated the user and the password"):
            self.rotate_login()
        with self.steady_mail(3, "refused a mistyped value"):
            self.mistype_value()
        with self.steady_mail(1, "scaled to one pod"):
            self.helm("upgrade", "replicas=1")
            wait_for("the pod to accept mail", self.send)
        self.provider.defers = True
        self.send_to_each()
        self.refused.clear()
        with self.load():
            self.helm("upgrade", "replicas=1", "hostname=relay.example.org")
        refusing_s = self.refused[-1][0] - self.refused[0][0] if self.refused else 0
        self.settle(1, f"the only pod refused clients for {refusing_s:.0f} s of its restart")
        expect(refusing_s < RESTART_MAX_S, "the only pod has drained")
        self.uninstall()

    def rotate_login(self) -> None:
        """Change both keys of the Secret, and withdraw the old login when the nodes have read the new one."""

        def has_read(ordinal: int) -> bool:
            return "file.read" in run("kubectl", "logs", f"smtpmesh-{ordinal}")

        self.provider.logins.add("other:second")
        put_secret("provider", {"username": "other", "password": "second"})
        wait_for("the new login", lambda: all(map(has_read, range(3))))
        self.provider.logins = {"other:second"}
        self.send_to_each()
        wait_for("mail with the new login", lambda last=self.accepted[-1]: self.provider.arrived[last])  # type: ignore[misc]
        expect(not self.provider.wrong_logins, f"wrong logins were tried: {set(self.provider.wrong_logins)}")

    def mistype_value(self) -> None:
        """Check that an upgrade with a wrong value fails, names the value, and leaves the ConfigMap as it is."""
        before = get("configmap", "smtpmesh")["data"]
        error = ""
        try:
            self.helm("upgrade", "providers.main.tls=ssl")
        except TrialError as refusal:
            error = str(refusal)
        expect("providers.main.tls: must be" in error, f"Helm has not named the mistake: {error}")
        expect(get("configmap", "smtpmesh")["data"] == before, "the wrong value has reached the pods")
        run("kubectl", "delete", "jobs", "--selector=app.kubernetes.io/component=check")

    def try_hung_pod(self) -> None:
        """Freeze a relay that has mail, and delete its pod."""
        self.install()
        self.provider.defers = True
        self.send_to_each()
        old = get("pod", "smtpmesh-1")["metadata"]["uid"]
        send_signal("smtpmesh-1", "SIGSTOP")
        began = time.monotonic()
        run("kubectl", "delete", "pod", "smtpmesh-1", "--wait=false")
        wait_for("the Service to drop the pod", lambda: "smtpmesh-1" not in list_ready_endpoints())
        time.sleep(2)  # for kube-proxy; a client that reaches a frozen relay cannot be served
        with self.steady_mail(3, "replaced a hung pod"):
            time.sleep(kubernetes.WAIT_S / 2)  # the grace period is as long as `wait_for` waits
            wait_for("a new pod", lambda: get("pod", "smtpmesh-1")["metadata"]["uid"] != old and ask(1, "status"))
            self.report(f"the successor runs {time.monotonic() - began:.0f} s after the deletion")
        self.uninstall()

    def try_stranded_mail(self) -> None:
        """Remove a pod with held mail in a single copy, and get that mail as the sidecar says."""
        self.install()
        self.provider.defers = True
        self.send_held(2)
        with self.steady_mail(3, "delivered the mail of a removed pod"):
            run("kubectl", "scale", "statefulset/smtpmesh", "--replicas=2")
            log = ("kubectl", "logs", "smtpmesh-0", "--container=sidecar")
            wait_for("the sidecar's report", lambda: "data-smtpmesh-2" in run(*log))
            health = run("kubectl", "exec", "smtpmesh-0", "--", "sh", "-c", "smtpmesh health; true")
            expect("stopped: smtpmesh-2" in health, f"health does not report the pod: {health}")
            run(*re.findall(r"`(.*)`", run(*log))[-1].split())
            wait_for("the pod to return", lambda: ask(2, "queue", "release", "--local", "--domain", "example.net"))
        self.uninstall()

    def try_upgrade(self, earlier_chart: Path) -> None:
        """Upgrade from an earlier chart and image, and roll back."""
        self.install("image.tag=earlier", chart=earlier_chart)
        with self.steady_mail(3, "upgraded"):
            self.helm("upgrade")
        with self.steady_mail(3, "rolled back"):
            run("helm", "rollback", "smtpmesh")
            run("kubectl", "rollout", "status", "statefulset/smtpmesh", "--timeout=8m")
        with self.steady_mail(3, "upgraded only the chart"):
            self.helm("upgrade", "image.tag=earlier")
        self.uninstall()

    def lose_volume(self) -> None:
        """Kill a pod and delete its volume. If the queue has a single copy, the pod may hand over its mail first."""
        self.send_to_each()
        old = get("pod", "smtpmesh-1")["metadata"]["uid"]
        run("kubectl", "delete", "pvc", "data-smtpmesh-1", "--wait=false", "--ignore-not-found")
        if self.name == "single":
            run("kubectl", "delete", "pod", "smtpmesh-1")
        else:
            kill("smtpmesh-1")
        wait_for("a new pod", lambda: get("pod", "smtpmesh-1")["metadata"]["uid"] != old and ask(1, "status"))
        self.report("a volume was lost")

    def scale(self) -> None:
        """Go to 5 and then to 2 replicas. One of the removed pods is killed, or has held mail in a single copy."""
        self.provider.defers = True
        with self.load():
            self.helm("upgrade", "hostname=relay.example.org", "replicas=5")
            wait_for("five members", lambda: len(list_members()) == 5)
            self.send_to_each()
            if self.name == "single":
                self.send_held(4)
            run("kubectl", "scale", "statefulset/smtpmesh", "--replicas=2")
            if self.name == "single":
                time.sleep(90)  # longer than a pod waits that only restarts
                ask(4, "queue", "release", "--local", "--domain", "example.net")
            else:
                kill("smtpmesh-4")
            wait_for("two pods", lambda: len(list_pods()) == 2)
        self.settle(2, "scaled from 3 to 5 to 2")

    def renew_authority(self) -> None:
        """Renew the authority as cert-manager does."""
        renewed = run("openssl", "req", "-x509", "-days", "3000", "-key", "authority.key", "-subj", "/CN=mesh")
        put_secret("smtpmesh-authority", {"tls.crt": renewed, "tls.key": Path("authority.key").read_text()})
        show = ("kubectl", "exec", "smtpmesh-0", "--", "cat", "/identity/ca.crt")
        wait_for("the renewed authority", lambda: run(*show) == renewed)
        self.send_to_each()
        self.settle(3, "renewed the authority")

    def send_held(self, ordinal: int) -> None:
        """Leave held mail on a pod."""
        address = get("pod", f"smtpmesh-{ordinal}")["status"]["podIP"]
        hold = ("queue", "hold", "--local", "--domain", "example.net")
        wait_for("held mail", lambda: self.send(address) and re.search(r"\b[1-9]\d* deliver", ask(ordinal, *hold)))

    def apply_manifests(self) -> None:
        """Apply the plain manifests twice, as for an upgrade. They relay for nobody."""
        text = re.sub(r'image: "smtpmesh:.*"', f"image: {IMAGE}:trial", MANIFESTS.read_text())
        for _ in range(2):
            run("kubectl", "apply", "-f", "-", stdin=text.replace("smtp.example.net", ADDRESS))
            run("kubectl", "rollout", "status", "statefulset/smtpmesh", "--timeout=5m")
        wait_for("three members", lambda: len(list_members()) == 3)
        with smtplib.SMTP(get("service", "smtpmesh")["spec"]["clusterIP"], 25, "client.example.org", 30) as client:
            client.ehlo()
            client.mail("ann@example.org")
            expect(client.rcpt("bob@example.net")[0] >= 500, "a stranger may relay")
        run("kubectl", "delete", "-f", "-", "--ignore-not-found", stdin=text)
        self.report("three relays formed a cluster, and refused a stranger")


def expect(condition: bool, fault: str) -> None:
    if not condition:
        raise TrialError(fault)


def put_secret(name: str, files: dict[str, str]) -> None:
    apply({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name}, "stringData": files})


def ask(ordinal: int, *words: str) -> str:
    """Run a command of smtpmesh in a pod."""
    return run("kubectl", "exec", f"smtpmesh-{ordinal}", "--", "smtpmesh", *words)


def list_members() -> set[str]:
    return {node["node_id"] for node in json.loads(ask(0, "nodes", "--json"))["nodes"]}


def list_pods() -> list[Any]:
    return list(get("pods", "--selector=app.kubernetes.io/component=relay")["items"])


def list_ready_endpoints() -> list[str]:
    """Return the names of the pods to which the Service sends clients."""
    slices = get("endpointslices", "--selector=kubernetes.io/service-name=smtpmesh")["items"]
    return [it["targetRef"]["name"] for part in slices for it in part["endpoints"] if it["conditions"]["ready"]]


def send_signal(pod: str, name: str) -> None:
    """Send a signal to a pod's relay."""
    container = get("pod", pod)["status"]["containerStatuses"][0]["containerID"].partition("//")[2]
    run("ctr", "--namespace=k8s.io", "tasks", "kill", f"--signal={name}", container)


def kill(pod: str) -> None:
    """End a pod as the loss of its machine does."""
    with contextlib.suppress(TrialError):  # a removed pod may have ended already
        send_signal(pod, "SIGKILL")
    run("kubectl", "delete", "pod", pod, "--force", "--grace-period=0", "--ignore-not-found")


def declare_kinds() -> None:
    version = {"name": "v1", "served": True, "storage": True}
    version["schema"] = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
    for group, kind in ((group, kind) for group, kinds in KINDS.items() for kind in kinds):
        names = {"kind": kind, "plural": f"{kind.lower()}s"}
        head = {"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition"}
        spec = {"group": group, "names": names, "scope": "Namespaced", "versions": [version]}
        apply({**head, "metadata": {"name": f"{names['plural']}.{group}"}, "spec": spec})


def start_database(programs: Path) -> None:
    Path("postgresql").mkdir()
    shutil.chown("postgresql", "postgres")
    Path("password").write_text("secret")
    options = ("--username=smtpmesh", "--pwfile=password", "--encoding=UTF8", "--auth=scram-sha-256")
    run("setpriv", "--reuid=postgres", programs / "initdb", *options, "postgresql")
    Path("postgresql/pg_hba.conf").write_text("host all all all scram-sha-256\n")
    kubernetes.start(str(programs / "postgres"), "-D", "postgresql", "-h", ADDRESS, "-k", "", user="postgres")


def show_state() -> None:
    """Print what helps to understand a failure."""
    logs = ("logs", "--selector=app.kubernetes.io/name=smtpmesh", "--all-containers", "--prefix", "--tail=20")
    for words in (("get", "pods,pvc"), ("events",), logs, ("exec", "smtpmesh-0", "--", "smtpmesh", "nodes")):
        with contextlib.suppress(TrialError):
            print(run("kubectl", *words)[-12_000:])


def main() -> int:
    """Run the trial, and return the exit code."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--image", type=Path, required=True)
    parser.add_argument("--inside", type=Path, help=argparse.SUPPRESS)
    parser.add_argument("--earlier", nargs=2, type=Path, metavar=("CHART", "IMAGE"), help="for the set `upgrade`")
    parser.add_argument("sets", nargs="*", metavar="SET", help="the default is all sets")
    arguments = parser.parse_args()
    possible = [name for name in (*SETS, "manifests") if name != "upgrade" or arguments.earlier]
    if unknown := set(arguments.sets) - set(possible):
        parser.error(f"{min(unknown)} is not among the sets {', '.join(possible)}; `upgrade` needs --earlier")
    databases = sorted(glob.glob("/usr/lib/postgresql/*/bin"))
    if arguments.inside is None:
        missing = kubernetes.find_missing() + ["postgresql (Debian)"] * (not databases) + ["root"] * (os.geteuid() != 0)
        if missing:
            parser.error(f"the trial needs {', '.join(missing)}")
        folder = tempfile.mkdtemp(prefix="smtpmesh-chart-")
        os.chmod(folder, 0o755)
        own = ["-m", "tests.bench.release_checks.chart", f"--image={arguments.image.absolute()}", f"--inside={folder}"]
        if arguments.earlier:
            own += ["--earlier", *(str(path.absolute()) for path in arguments.earlier)]
        if kubernetes.run_isolated([sys.executable, *own, *arguments.sets]):
            print(f"The trial has failed. The logs of the cluster are in {folder}.")
            return 1
        shutil.rmtree(folder)
        return 0
    try:
        kubernetes.start_cluster(arguments.inside, arguments.image)
        declare_kinds()
        start_database(Path(databases[-1]))
        provider = Provider()
        if arguments.earlier:
            kubernetes.import_image(arguments.earlier[1], "earlier")
        trials = {
            "manifests": Release.apply_manifests,
            "changes": Release.try_changes,
            "hung": Release.try_hung_pod,
            "stranded": Release.try_stranded_mail,
            "upgrade": lambda release: release.try_upgrade(arguments.earlier[0]),
        }
        for name in arguments.sets or possible:
            trials.get(name, Release.run)(Release(name, provider))
    except TrialError as error:
        show_state()
        print(error)
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
