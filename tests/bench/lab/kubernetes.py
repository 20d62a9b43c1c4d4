"""A Kubernetes cluster of one machine, in namespaces of its own: control plane, kubelet, containerd, kube-proxy, DNS.

The host's network, mounts and kernel settings stay as they are. The kubelet sees a read-only /proc/sys, and control
groups below one that is made for the run. All processes end with the PID namespace. Nothing enforces NetworkPolicies.
"""

import hashlib
import io
import json
import os
import secrets
import shutil
import signal
import subprocess
import tarfile
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from tests.support.processes.namespaces import ip

PROGRAMS = {
    "conda-forge": "helm kubectl kube-apiserver kube-controller-manager kube-scheduler kube-proxy kubelet etcd coredns",
    "Debian": "containerd ctr runc catatonit iptables ip openssl unshare /usr/lib/cni/ptp",
}
ADDRESS = "192.0.2.1"
"""The address of the machine, at which pods reach the trial's own servers."""
SITE_DOMAIN = "corp.example"
"""The machine's search domain, which its pods inherit, as in most clouds."""
IMAGE = "localhost/smtpmesh"
"""The name of the image under trial. Its tag is `trial`."""
CGROUPS = Path("/sys/fs/cgroup")
KERNEL_SETTINGS = {
    "vm/overcommit_memory": 1,
    "vm/panic_on_oom": 0,
    "kernel/panic": 10,
    "kernel/panic_on_oops": 1,
    "kernel/keys/root_maxkeys": 1_000_000,
    "kernel/keys/root_maxbytes": 25_000_000,
}
"""The values that a kubelet insists on. It is shown ordinary files with these values, and the kernel keeps its own."""
CONTAINERD = """version = 2
root = "{folder}/containerd"
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "localhost/pause:trial"
restrict_oom_score_adj = true
disable_apparmor = true
cni = {{ bin_dir = "/usr/lib/cni", conf_dir = "{folder}/cni" }}
[plugins."io.containerd.internal.v1.opt"]
path = "{folder}/opt"
"""
WAIT_S = 300.0


class TrialError(Exception):
    """A command has failed, or what the trial waited for has not happened."""


def find_missing() -> list[str]:
    """Return the programs that are not installed, each with its source."""
    return [f"{it} ({source})" for source, names in PROGRAMS.items() for it in names.split() if not shutil.which(it)]


def run(*words: object, stdin: str = "") -> str:
    """Run a command and return its output. Raises TrialError if it fails, or if Pod Security warns."""
    command = list(map(str, words))
    done = subprocess.run(command, input=stdin, capture_output=True, text=True, timeout=2 * WAIT_S, check=False)
    if done.returncode or "PodSecurity" in done.stderr:
        raise TrialError(f"{' '.join(command)}\n{done.stdout}{done.stderr}")
    return done.stdout


def wait_for(what: str, is_true: Callable[[], object]) -> None:
    """Wait until a function returns something true without raising TrialError. Raises TrialError."""
    deadline, reason = time.monotonic() + WAIT_S, ""
    while time.monotonic() < deadline:
        try:
            if is_true():
                return
        except TrialError as error:
            reason = f": {error}"
        time.sleep(2)
    raise TrialError(f"waited in vain for {what}{reason}")


def apply(*objects: dict[str, Any]) -> None:
    """Create or change objects."""
    run("kubectl", "apply", "-f", "-", stdin=json.dumps({"apiVersion": "v1", "kind": "List", "items": objects}))


def get(*words: str) -> Any:
    """Return what `kubectl get` prints, parsed."""
    return json.loads(run("kubectl", "get", *words, "-o", "json"))


def run_isolated(command: Sequence[str]) -> int:
    """Run a command as the first process of new namespaces and in new control groups, and return its exit code."""
    groups = [parent / f"smtpmesh-chart-{os.getpid()}" for parent in _list_own_groups()]

    def enter() -> None:
        for group in groups:
            (group / "cgroup.procs").write_text("0")

    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that `call` ends the namespaces
    try:
        for group in groups:
            group.mkdir()
            for name in ("cpuset.cpus", "cpuset.mems"):  # version 1 admits no process before these are set
                if (group / name).exists() and (group / "tasks").exists():
                    (group / name).write_text((group.parent / name).read_text())
        spaces = ["--net", "--mount", "--pid", "--uts", "--ipc", "--cgroup", "--mount-proc", "--kill-child"]
        return subprocess.call(["unshare", *spaces, *command], preexec_fn=enter)
    finally:
        if made := list(filter(Path.exists, groups)):
            wait_for("all processes to end", lambda: run("find", *made, "-type", "d", "-delete") == "")


def _list_own_groups() -> list[Path]:
    """Return this process's control group in each hierarchy. With version 2 alone, only the root can have others."""
    if (CGROUPS / "cgroup.controllers").exists():
        return [CGROUPS]
    lines = (line.split(":", 2) for line in Path("/proc/self/cgroup").read_text().splitlines())
    return [CGROUPS / (kind.removeprefix("name=") or "unified") / path[1:] for _, kind, path in lines]


def start_cluster(folder: Path, image: Path) -> None:
    """Start the cluster with an image from `docker save`. The caller must have been started by `run_isolated`."""
    assert os.getpid() == 1, "this would change the host"
    os.chdir(folder)
    hide_host(folder)
    ip("link", "set", "lo", "up")
    ip("link", "add", "eth0", "type", "bridge")
    ip("addr", "add", f"{ADDRESS}/24", "dev", "eth0")
    ip("link", "set", "eth0", "up")
    ip("route", "add", "default", "dev", "eth0")
    _start_control_plane(folder)
    _start_runtime(folder, image)
    settings = {
        "apiVersion": "kubelet.config.k8s.io/v1beta1",
        "kind": "KubeletConfiguration",
        "protectKernelDefaults": True,
        "cgroupsPerQOS": False,
        "featureGates": {"InPlacePodVerticalScaling": False},  # the kubelet 1.34 can crash in it without those groups
        "enforceNodeAllocatable": [],
        "failSwapOn": False,
        "failCgroupV1": False,
        "oomScoreAdj": int(Path("/proc/self/oom_score_adj").read_text()),
        "clusterDNS": [ADDRESS],
        "clusterDomain": "cluster.local",
        "resolvConf": "/etc/resolv.conf",
        "syncFrequency": "5s",
        "imageGCHighThresholdPercent": 100,
        "evictionHard": {"nodefs.available": "1%"},
        "volumePluginDir": str(folder / "plugins"),
        "authentication": {"anonymous": {"enabled": False}, "x509": {"clientCAFile": str(folder / "admin.crt")}},
        "authorization": {"mode": "AlwaysAllow"},
    }
    Path("kubelet.json").write_text(json.dumps(settings))
    own = ("--kubeconfig=kubeconfig", "--hostname-override=machine")
    start("kubelet", "--config=kubelet.json", f"--node-ip={ADDRESS}", *own)
    unchanged = ("max-per-core", "tcp-timeout-established", "tcp-timeout-close-wait")
    start("kube-proxy", *own, *(f"--conntrack-{name}=0" for name in unchanged))
    zone = f"kubernetes cluster.local {{\nkubeconfig {folder}/kubeconfig trial\n}}"
    Path("Corefile").write_text(f".:53 {{\nbind {ADDRESS}\n{zone}\n}}\n")
    start("coredns")
    wait_for("the kubelet", lambda: run("kubectl", "wait", "--for=condition=Ready", "node/machine", "--timeout=5s"))


def start(*words: str, user: str | None = None) -> None:
    """Start a server, with its log in the current folder."""
    with open(f"{Path(words[0]).name}.log", "w") as log:
        subprocess.Popen(words, stdin=subprocess.DEVNULL, stdout=log, stderr=log, user=user)


def add_volumes(folder: Path, count: int) -> None:
    """Offer empty volumes to claims without a storage class."""
    here = {"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": ["machine"]}]}
    for path in (folder / f"volume-{secrets.token_hex(4)}" for _ in range(count)):
        path.mkdir()
        spec = {"capacity": {"storage": "10Gi"}, "accessModes": ["ReadWriteOnce"], "local": {"path": str(path)}}
        spec["nodeAffinity"] = {"required": {"nodeSelectorTerms": [here]}}
        apply({"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": path.name}, "spec": spec})


def make_certificate(name: str, *options: str) -> dict[str, str]:
    """Write NAME.crt, which signs itself, and NAME.key, and return them as the content of a Secret."""
    key = ("-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes", "-keyout", f"{name}.key")
    run("openssl", "req", "-x509", "-days", "3650", *key, "-out", f"{name}.crt", *options)
    return {f"tls.{kind}": Path(f"{name}.{kind}").read_text() for kind in ("crt", "key")}


def hide_host(folder: Path) -> None:
    """Cover the places that the kubelet and containerd would change."""
    run("hostname", "machine")
    for place in ("/run", "/var/lib", "/var/log"):
        (own := folder / "host" / place[1:]).mkdir(parents=True)
        run("mount", "--bind", own, place)
    for name, text in {
        "resolv.conf": f"nameserver {ADDRESS}\nsearch {SITE_DOMAIN}",
        "hosts": f"127.0.0.1 localhost\n{ADDRESS} machine",
    }.items():
        (folder / "host" / name).write_text(f"{text}\n")
        run("mount", "--bind", folder / "host" / name, f"/etc/{name}")
    for place in ("/proc/sys/net", "/proc/sys"):  # the first belongs to the network namespace, and stays writable
        run("mount", "--rbind", place, place)
    run("mount", "-o", "remount,bind,ro", "/proc/sys")
    for name, value in KERNEL_SETTINGS.items():
        (shown := folder / "host" / name.replace("/", ".")).write_text(f"{value}\n")
        run("mount", "--bind", shown, f"/proc/sys/{name}")
    mounts = [line.split() for line in Path("/proc/mounts").read_text().splitlines()]
    for _, place, kind, options, *_ in (mount for mount in mounts if mount[2] in ("cgroup", "cgroup2")):
        run("umount", place)
        run("mount", "-t", kind, *(("-o", options) if kind == "cgroup" else ()), kind, place)
    if (CGROUPS / "cgroup.controllers").exists():  # a group of version 2 has either processes or controllers
        (CGROUPS / "init").mkdir()
        (CGROUPS / "init/cgroup.procs").write_text("0")
    run("mount", "-o", "remount,bind,ro", "/sys")
    run("mount", "--make-rshared", "/")  # unshare has made the mounts private, so they are shared only in here


def _start_control_plane(folder: Path) -> None:
    make_certificate("api", "-subj", "/CN=api", "-addext", "subjectAltName=IP:127.0.0.1,IP:10.96.0.1")
    make_certificate("admin", "-subj", "/O=system:masters/CN=admin")
    run("openssl", "genrsa", "-out", "accounts.key", "2048")
    server = {"server": "https://127.0.0.1:6443", "certificate-authority": str(folder / "api.crt")}
    user = {"client-certificate": str(folder / "admin.crt"), "client-key": str(folder / "admin.key")}
    config = {
        "apiVersion": "v1",
        "kind": "Config",
        "clusters": [{"name": "trial", "cluster": server}],
        "users": [{"name": "trial", "user": user}],
        "contexts": [{"name": "trial", "context": {"cluster": "trial", "user": "trial"}}],
        "current-context": "trial",
    }
    Path("kubeconfig").write_text(json.dumps(config))
    os.environ.update(KUBECONFIG=str(folder / "kubeconfig"), HOME=str(folder))
    start("etcd", "--data-dir=etcd", "--unsafe-no-fsync")
    start(
        *("kube-apiserver", "--etcd-servers=http://127.0.0.1:2379", f"--advertise-address={ADDRESS}"),
        *("--tls-cert-file=api.crt", "--tls-private-key-file=api.key", "--client-ca-file=admin.crt"),
        *("--service-account-key-file=accounts.key", "--service-account-signing-key-file=accounts.key"),
        *("--service-account-issuer=https://kubernetes.example", "--service-cluster-ip-range=10.96.0.0/24"),
        *("--kubelet-client-certificate=admin.crt", "--kubelet-client-key=admin.key", "--authorization-mode=RBAC"),
        "--kubelet-preferred-address-types=InternalIP",
    )
    wait_for("the API server", lambda: run("kubectl", "get", "--raw", "/readyz"))
    alone = ("--kubeconfig=kubeconfig", "--leader-elect=false", "--secure-port=0")
    start("kube-controller-manager", *alone, "--root-ca-file=api.crt", f"--flex-volume-plugin-dir={folder}/plugins")
    start("kube-scheduler", *alone)


def _start_runtime(folder: Path, image: Path) -> None:
    addresses = {"type": "host-local", "subnet": "10.244.0.0/24", "routes": [{"dst": "0.0.0.0/0"}]}
    network = {"cniVersion": "0.4.0", "name": "pods", "plugins": [{"type": "ptp", "ipam": addresses}]}
    Path("cni").mkdir()
    Path("cni/pods.conflist").write_text(json.dumps(network))
    Path("containerd.toml").write_text(CONTAINERD.format(folder=folder))
    start("containerd", "--config=containerd.toml")
    images = ("ctr", "--namespace=k8s.io", "images")
    wait_for("containerd", lambda: run(*images, "list"))
    import_image(image, "trial")
    Path("pause.tar").write_bytes(_build_pause_image())
    run(*images, "import", "pause.tar")


def import_image(file: Path, tag: str) -> None:
    """Make an image from `docker save` available as `IMAGE` with this tag."""
    images = ("ctr", "--namespace=k8s.io", "images")
    known = run(*images, "list", "--quiet").split()
    run(*images, "import", file)
    new = (name for name in run(*images, "list", "--quiet").split() if name not in known)
    run(*images, "tag", "--force", next(name for name in new if not name.startswith("sha256:")), f"{IMAGE}:{tag}")


def _build_pause_image() -> bytes:
    """Return the image whose process keeps the namespaces of a pod, made from the static program catatonit."""
    layer = _pack({"pause": Path(str(shutil.which("catatonit"))).read_bytes()})
    config = {
        "architecture": run("dpkg", "--print-architecture").strip(),
        "os": "linux",
        "config": {"Entrypoint": ["/pause", "-P"]},
        "rootfs": {"type": "layers", "diff_ids": [f"sha256:{hashlib.sha256(layer).hexdigest()}"]},
    }
    manifest = [{"Config": "config.json", "RepoTags": ["localhost/pause:trial"], "Layers": ["layer.tar"]}]
    texts = {"config.json": json.dumps(config).encode(), "manifest.json": json.dumps(manifest).encode()}
    return _pack({"layer.tar": layer, **texts})


def _pack(files: dict[str, bytes]) -> bytes:
    with tarfile.open(fileobj=(packed := io.BytesIO()), mode="w") as archive:
        for name, content in files.items():
            entry = tarfile.TarInfo(name)
            entry.size, entry.mode = len(content), 0o755
            archive.addfile(entry, io.BytesIO(content))
    return packed.getvalue()
