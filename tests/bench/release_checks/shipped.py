"""Installs and runs what we ship, built from the last commit, and exits with 1 if any of it does not work.

    python3 deploy/run.py bench shipped [PART ...] [--cache FOLDER] [--commit COMMIT]

    wheel, git   pip installs from the wheel or a git URL; then a message, the console's charts and `docs` are tried
    debian       the packages under systemd: install, remove and install, purge, and an upgrade from the last release;
                 and deploy/install.py in their place, also after the Python of the last release has been removed
    image        one container without a file, and its health check
    compose      deploy/compose/compose.yaml, with a smart host that stops
    chart        the Helm chart, with `bench chart`

The trial needs root on Debian, and names the programs that it lacks. Only the builds use the network. Each part then
runs in namespaces of its own, so nothing is installed or started on the machine itself.
"""

import argparse
import contextlib
import http.client
import json
import os
import shutil
import smtplib
import socket
import subprocess
import sys
import tempfile
import time
from base64 import b64encode
from collections.abc import Iterator
from pathlib import Path
from urllib.parse import urlsplit

from playwright.sync_api import expect, sync_playwright

from deploy import release
from deploy.release import PARTS, Build
from deploy.version import ROOT
from tests.bench.lab import kubernetes
from tests.bench.lab.kubernetes import WAIT_S, TrialError, run, wait_for
from tests.bench.release_checks.upgrade import APT, WAYS, Machine, make_machine
from tests.support.processes.releases import RELEASES

CONSOLE = "http://127.0.0.1:8025/"
SMART_HOST = "127.0.0.1:2600"
PODMAN = ("podman", "runc", "iptables")
PROGRAMS = {
    "wheel": ("chromium",),
    "git": ("chromium",),
    "debian": ("mmdebstrap", "systemd-nspawn", "strip", "micromamba"),
    "image": PODMAN,
    "compose": (*PODMAN, "podman-compose", "/usr/lib/podman/netavark", "/usr/lib/podman/aardvark-dns"),
    "chart": (),
}
SYSTEM = ("systemd", "systemd-sysv", "dbus", "python3-venv", "procps", "iproute2")
"""The packages of the machine on which ours are installed. Debian's Python starts the installer."""
FORMER_PYTHON = "/opt/former-python"
"""A second installation of Python, which a trial removes."""
LAST_RELEASE = f"release-{RELEASES[-1]}"
"""The folder in the cache with the `source`, the `packages` and the `wheels` of the last release."""
CONTAINERS_CONF = """[containers]
default_ulimits = ["nofile=4096:4096", "nproc=4096:4096"]
[engine]
runtime = "runc"
cgroup_manager = "cgroupfs"
events_logger = "file"
[network]
network_backend = "netavark"
"""
"""Settings with which podman needs neither systemd, nor control groups of version 2, nor high limits."""


def check(claim: str, is_true: object) -> None:
    """Print a claim. Raises TrialError unless it is true."""
    if not is_true:
        raise TrialError(f"this is not true: {claim}")
    print(f"ok  {claim}", flush=True)


def submit(port: int, count: int = 1, client: str = "127.0.0.1") -> None:
    """Give messages to the relay at a port of loopback."""
    with smtplib.SMTP("127.0.0.1", port, "client.example.org", WAIT_S, (client, 0)) as session:
        for _ in range(count):
            session.sendmail("ann@example.org", ["bob@example.net"], "Subject: trial\r\n\r\nHello.\r\n")


def is_listening(port: int, address: str = "127.0.0.1") -> bool:
    """Return True if a port of loopback takes connections."""
    with socket.socket() as probe:
        return probe.connect_ex((address, port)) == 0


def receive(count: int) -> None:
    """Run the smart host until it has received some messages. At other times it is down, so that mail waits."""
    with tempfile.NamedTemporaryFile() as ledger:
        options = [f"--ledger={ledger.name}", f"--port={SMART_HOST.partition(':')[2]}"]
        with started(sys.executable, "-m", "smtp_edge.tools.demo.smart_host", *options):
            wait_for(f"{count} messages", lambda: Path(ledger.name).read_bytes().count(b"\n") >= count)


@contextlib.contextmanager
def started(*words: str | Path) -> Iterator[subprocess.Popen[str]]:
    """Run a server, and stop it at the end of the block."""
    with subprocess.Popen(words, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, text=True) as process:
        try:
            yield process
        finally:
            process.terminate()


# -- pip ---------------------------------------------------------------------------------------------------------------


def try_pip(build: Build, way: str) -> None:
    """Install with pip as `bench upgrade` does, and use the files that a wheel could lack."""
    os.environ.update(PIP_NO_INDEX="1", PIP_FIND_LINKS=str(build.provide_wheels()), PIP_CONFIG_FILE=os.devnull)
    with make_machine(build.cache) as machine:
        links = f"ln -s {build.provide('python')} release && ln -s {build.provide('source')} new"
        machine.run(f"cd $(mktemp -d) && {links} && {WAYS[way].upgrade}")
        machine = Machine(machine.pid, Path("/opt"))
        check(f"pip installs {build.version}", machine.run("smtpmesh version") == f"smtpmesh {build.version}\n")
        check("`docs` shows a page", "Firewall" in machine.run("smtpmesh docs install"))
        machine.run(f"smtpmesh init node --smart-host {SMART_HOST}")
        smtpmesh = machine.wrap("SMTPMESH_CONFIG=node/node.toml", "smtpmesh")
        with started(*smtpmesh, "run"):
            run(*smtpmesh, "status", "--wait", f"--timeout={WAIT_S}")
            submit(2525)
            receive(1)
            with started(*smtpmesh, "web") as console:
                assert console.stdout is not None
                mistakes = view_charts(console.stdout.readline().strip())
    check(f"a message is relayed, and the console draws its charts{''.join(mistakes)}", not mistakes)


def view_charts(address: str) -> list[str]:
    """Wait until the console has drawn a chart in a browser, and return the errors of its scripts and requests."""
    mistakes: list[str] = []
    with sync_playwright() as playwright:
        page = playwright.chromium.launch(executable_path=shutil.which("chromium")).new_page()
        page.set_default_timeout(WAIT_S * 1000)
        page.on("pageerror", lambda error: mistakes.append(f"\n{error}"))
        page.on("console", lambda message: mistakes.append(f"\n{message.text}") if message.type == "error" else None)
        page.goto(address)
        page.evaluate("location.hash = '#/charts?range=hour'")
        expect(page.locator("bar-chart canvas").first).to_be_visible(timeout=WAIT_S * 1000)
    return mistakes


# -- Debian ------------------------------------------------------------------------------------------------------------


class Server:
    """A booted Debian system, which shares the trial's network."""

    def __init__(self, machine: Machine) -> None:
        self.run = machine.run

    def show(self, name: str, unit: str = "smtpmesh") -> str:
        """Return a property of a unit."""
        return self.run(f"systemctl show --value --property={name} {unit}").strip()

    def install(self, folder: Path, packages: str = "smtpmesh_*.deb") -> str:
        """Install packages from a folder, and return what apt has printed."""
        return self.run(f"{APT} {folder}/{packages}")

    def create_node(self) -> None:
        """Create and start a node, and give it two messages."""
        self.run(f"smtpmesh init --system --name mx1 --address 127.0.0.1 --smart-host {SMART_HOST}")
        submit(25, 2)

    def count_waiting(self) -> int:
        """Return the number of deliveries in the queue."""
        return len(json.loads(self.run("smtpmesh queue --json"))["deliveries"])

    def check_restarted(self, former_pid: str, claim: str) -> None:
        """Wait until another process is the node, and check that it has both messages."""
        wait_for(claim, lambda: self.show("MainPID") != former_pid and self.show("ActiveState") == "active")
        check(f"{claim}, with its mail", self.count_waiting() == 2)


@contextlib.contextmanager
def boot(build: Build) -> Iterator[Server]:
    """Boot the cached root with systemd. Its changes are kept in memory, and its journal is printed on a failure."""
    options = ["--register=no", "--keep-unit", "--volatile=overlay", "--console=pipe", "--link-journal=no", "--quiet"]
    places = [f"--directory={build.cache}/server-root", f"--bind-ro={build.cache}:/mnt"]
    with started("systemd-nspawn", *options, *places, "--boot", "systemd.show_status=no") as nspawn:

        def find_systemd() -> str:
            return run("pgrep", "--exact", "--parent", nspawn.pid, "systemd")

        wait_for("systemd", find_systemd)
        machine = Machine(int(find_systemd()), Path("/"), namespaces="--all")
        wait_for("the boot", lambda: run(*machine.wrap("systemctl", "is-active", "multi-user.target")))
        try:
            yield Server(machine)
        except BaseException:
            subprocess.call(machine.wrap("journalctl", "--lines=40", "--no-pager"))
            raise


def try_debian(build: Build) -> None:
    """Take the packages through their life on one machine, and upgrade the last release on another."""
    run("mount", "-t", "tmpfs", "tmpfs", "/run")  # nspawn refuses to clean up a /run that is on a disk
    packages = "/mnt" / build.provide("debian").relative_to(build.cache)
    wheels = "/mnt" / build.provide_wheels().relative_to(build.cache)
    source = "/mnt" / build.provide("source").relative_to(build.cache)
    last = Path("/mnt", LAST_RELEASE)
    installer = f"PIP_NO_INDEX=1 PIP_FIND_LINKS={wheels} /usr/bin/python3 {source}/deploy/install.py"
    with boot(build) as server:
        server.install(packages)
        check("systemd finds no mistake", not server.run("systemd-analyze verify /lib/systemd/system/smtpmesh* 2>&1"))
        server.create_node()
        try_units(server)
        try_console(server)
        try_removal(server, packages)
        try_sendmail(server, packages)
    with boot(build) as server:
        server.install(last / "packages")
        server.create_node()
        pid = server.show("MainPID")
        try_without_python(server, packages)
        server.install(packages)
        server.check_restarted(pid, f"an upgrade from {RELEASES[-1]} restarts the node")
        check(f"it runs {build.version}", json.loads(server.run("smtpmesh status --json"))["version"] == build.version)
        wait_for("the authority", lambda: is_listening(7900))
        receive(2)
        server.run("systemctl stop smtpmesh")
        server.install(packages, "smtpmesh_*.deb --reinstall")
        check("an upgrade leaves a stopped node stopped", server.show("ActiveState") == "inactive")
        server.install(last / "packages", "smtpmesh_*.deb --allow-downgrades")
        server.run("systemctl start smtpmesh && smtpmesh status --wait")
        check("the last release runs again after a rollback", build.version not in server.run("smtpmesh version"))
        check("the installer refuses beside the package", "Debian package" in server.run(f"! {installer} 2>&1"))
    with boot(build) as server:
        try_installer(server, installer)
    with boot(build) as server:
        server.run(f"cp -a {release.OWN_PYTHON} {FORMER_PYTHON}")
        python = f"{FORMER_PYTHON}/bin/python3"
        server.run(f"PIP_NO_INDEX=1 PIP_FIND_LINKS={last}/wheels {python} {last}/source/deploy/install.py")
        try_next_python(server, installer)


def try_without_python(server: Server, packages: Path) -> None:
    """Try to upgrade the package of a server that lacks the new one's Python."""
    version = server.run("smtpmesh version")
    server.run("mv /usr/local/bin /opt/absent")  # only the command, because the installed release needs its Python
    said = server.run(f"! {APT} {packages}/smtpmesh_*.deb 2>&1")
    check("without its Python, the package says so", "smtpmesh needs python3" in said)
    check("the installed one stays", server.run("smtpmesh version") == version and server.count_waiting() == 2)
    server.run("mv /opt/absent /usr/local/bin")


def try_installer(server: Server, installer: str) -> None:
    """Install from a checkout, fail to upgrade for two reasons, upgrade, and remove everything."""
    server.run(installer)
    server.create_node()
    pid = server.show("MainPID")
    program = server.run("readlink /opt/smtpmesh/bin")
    server.run(f"! {installer} --add /absent")
    packages = server.run("/opt/smtpmesh/bin/python3 -c 'import site; print(site.getsitepackages()[0])'").strip()
    server.run(f"echo 'from smtp_edge.features.builtin_sinks.etrn import ETRN' > {packages}/own.py")
    section = '[[sink]]\nuse = "own:ETRN"\nwith.allow."127.0.0.1" = ["example.org"]'
    server.run(f"echo '{section}' >> /etc/smtpmesh/node.toml && smtpmesh check-config")
    check("an upgrade that lacks a sink is refused", "sink[0]" in server.run(f"! {installer} 2>&1"))
    check("failed runs leave the old program", server.run("readlink /opt/smtpmesh/bin") == program)
    server.run(f"sed -i s/own:ETRN/etrn/ /etc/smtpmesh/node.toml && {installer}")
    check("an upgrade replaces the program", server.run("readlink /opt/smtpmesh/bin") != program)
    check("it restarts nothing", server.show("MainPID") == pid)
    server.run("systemctl try-restart 'smtpmesh*'")
    server.check_restarted(pid, "the new program runs")
    wait_for("the authority", lambda: is_listening(7900))
    section = (ROOT / "docs/install.md").read_text("utf-8").partition("## Remove everything")[2]
    server.run(" && ".join(section.partition("```sh\n")[2].partition("\n```")[0].splitlines()))
    left = server.run("pgrep -a smtpmesh; getent passwd smtpmesh; find /etc /opt /usr /var -name 'smtpmesh*'")
    check(f"the manual's commands remove everything{left}", not left)


def try_next_python(server: Server, installer: str) -> None:
    """Replace the Python of a service that has waiting mail, as a new release of Linux does, and install again."""
    server.create_node()
    server.run(f"rm -r {FORMER_PYTHON}")
    server.run("! systemctl restart smtpmesh")
    check("without its Python, the service cannot start", not is_listening(25))
    server.run(installer)
    section = (ROOT / "docs/upgrade.md").read_text("utf-8").partition("## Upgrade the operating system")[2]
    _installer, *commands = section.partition("```sh\n")[2].partition("```")[0].strip().splitlines()
    server.run(" && ".join(commands))
    version = server.run(f"/proc/{server.show('MainPID')}/exe --version").strip()
    check(f"the installer repairs it with {version}, and its mail is there", server.count_waiting() == 2)
    wait_for("the authority", lambda: is_listening(7900))
    submit(25)
    receive(3)
    check("it takes new mail, and delivers that and what was waiting", True)


def try_units(server: Server) -> None:
    """Check the accounts of the units, a reload, a crash, the watchdog and a second node on the machine."""
    pid = server.show("MainPID")
    check("the node takes mail on port 25 without root", server.run(f"ps -o user= -p {pid}").strip() == "smtpmesh")
    wait_for("the authority", lambda: is_listening(7900))
    server.run("! runuser -u smtpmesh cat /etc/smtpmesh/ca.key")
    check("`invite` works beside the authority", "smtpmesh join" in server.run("smtpmesh invite --valid 1s 2>&1 || :"))
    server.run("echo 'mistake = 1' >> /etc/smtpmesh/node.toml && ! systemctl reload smtpmesh")
    server.run("sed -i '$d' /etc/smtpmesh/node.toml && systemctl reload smtpmesh")
    check("a reload refuses a mistake, and keeps the process", server.show("MainPID") == pid)
    for signal, claim in (("KILL", "a killed node is started again"), ("STOP", "the watchdog replaces a frozen node")):
        pid = server.show("MainPID")
        server.run(f"kill -{signal} {pid}")
        server.check_restarted(pid, claim)
    server.run(
        f"cd /etc/smtpmesh && smtpmesh init second --address 127.0.0.2 --smart-host {SMART_HOST}"
        " && sed -i '/^data_dir/d; /^\\[node\\]/a data_dir = \"/var/lib/smtpmesh/second\"' second/node.toml"
        " && chown -R smtpmesh second && systemctl enable --now smtpmesh@second"
    )
    wait_for("the authority of the second node", lambda: is_listening(7900, "127.0.0.2"))


def try_console(server: Server) -> None:
    """Start the console's unit as the manual says, and read the queue with a login and without one."""
    section = f'[console]\\nurl = "{CONSOLE}"\\nusers_file = "console-users"\\n'
    server.run(f"printf '{section}' >> /etc/smtpmesh/node.toml && echo secret | smtpmesh user add --console ann")
    server.run("systemctl enable --now smtpmesh-console")
    wait_for("the console", lambda: is_listening(8025))
    wait_for("the console to show waiting mail", lambda: b'"queue_id"' in read_console("queue", "ann:secret"))
    check("the console shows mail only after a login", b'"queue_id"' not in read_console("queue", "ann:wrong"))


def read_console(path: str, login: str) -> bytes:
    """Return the body of the console's response, whatever its status."""
    with contextlib.closing(http.client.HTTPConnection(urlsplit(CONSOLE).netloc, timeout=WAIT_S)) as connection:
        connection.request("GET", f"/{path}", headers={"Authorization": f"Basic {b64encode(login.encode()).decode()}"})
        return connection.getresponse().read()


def try_removal(server: Server, packages: Path) -> None:
    """Remove and purge the package, and install it again after each."""
    units = "smtpmesh smtpmesh-authority smtpmesh-console smtpmesh@second smtpmesh-authority@second"
    server.run("apt-get remove -y -qq smtpmesh")
    check("nothing runs after a removal", set(server.show("ActiveState", units).split()) == {"inactive"})
    server.install(packages)
    check("installing again starts all units", set(server.show("ActiveState", units).split()) == {"active"})
    check("the node is still enabled", server.show("UnitFileState") == "enabled")
    said = server.run("apt-get purge -y -qq smtpmesh")
    check("a purge says what it keeps", "/etc/smtpmesh is kept" in said and "/var/lib/smtpmesh is kept" in said)
    left = server.run("find /etc/systemd /lib/systemd /opt/smtpmesh -name 'smtpmesh*' 2>/dev/null || :")
    check("it leaves no program and no unit", not left)
    check("installing again says how to start", "systemctl enable --now smtpmesh" in server.install(packages))
    server.run("systemctl enable --now smtpmesh")
    check("the mail is still there", server.count_waiting() == 2)


def try_sendmail(server: Server, packages: Path) -> None:
    """Send an ordinary user's mail while the node is stopped, and deliver it with the mail that has waited."""
    server.install(packages, "smtpmesh-mta_*.deb")
    server.run("systemctl stop smtpmesh && echo Hello | runuser -u nobody sendmail bob@example.net")
    server.run("systemctl start smtpmesh && mailq && postqueue -j && newaliases")
    receive(3)
    check("mail from sendmail and all earlier mail is delivered", True)


def prepare_debian(build: Build) -> None:
    """Put a root with systemd and venv, the libraries, and the packages of the last release into the cache."""
    build.provide_wheels()
    if not (build.cache / "server-root").exists():
        with release.completing(build.cache / "server-root") as root:
            release.bootstrap(root, *SYSTEM)
    if not (build.cache / LAST_RELEASE).exists():
        with release.completing(build.cache / LAST_RELEASE) as folder:
            prepare_last_release(folder)


def prepare_last_release(folder: Path) -> None:
    """Put the source of the last release, its Debian packages and its libraries into a folder."""
    source = folder / "source"
    release.clone_commit(RELEASES[-1], source)
    (folder / "packages").mkdir()
    release.run("env", "DPKG_DEB_COMPRESSOR_LEVEL=0", source / "deploy/debian/build.sh", folder=folder / "packages")
    locks = [source / f"deploy/requirements{name}.lock" for name in ("", "-build")]
    release.download_packages(folder / "wheels", *locks)


# -- containers --------------------------------------------------------------------------------------------------------


def load_image(build: Build) -> None:
    """Load the image into an empty store, under the name `smtpmesh`."""
    Path("/run/containers.conf").write_text(CONTAINERS_CONF)
    os.environ["CONTAINERS_CONF"] = "/run/containers.conf"
    run("mount", "-t", "tmpfs", "tmpfs", "/dev/shm")  # podman keeps its locks there
    run("podman", "load", "--input", *build.provide("image").glob("*.tar"))
    run("podman", "tag", run("podman", "images", "--quiet").strip(), "smtpmesh")


def succeeds(*words: str) -> bool:
    """Return True if a command exits with 0, and False for 1. Raises CalledProcessError if it could not answer."""
    done = subprocess.run(words, capture_output=True, check=False)
    if done.returncode != 1:
        done.check_returncode()
    return done.returncode == 0


def try_image(build: Build) -> None:
    """Run a relay from variables while its smart host is down, and replace its container."""
    load_image(build)
    variables = [f"--env=SMTPMESH_SMART_HOSTS={SMART_HOST}", "--env=SMTPMESH_NETWORKS=127.0.0.1"]
    start = ["podman", "run", "--detach", "--name=relay", "--network=host", "--volume=mail:/var/lib/smtpmesh"]
    inside, probe = ("podman", "exec", "relay"), ("podman", "healthcheck", "run", "relay")
    run(*start, *variables, "smtpmesh")
    wait_for("the node", lambda: run(*inside, "smtpmesh", "status"))
    check(f"the image has {build.version}", run(*inside, "smtpmesh", "version") == f"smtpmesh {build.version}\n")
    check("it has its extras", succeeds(*inside, "python3", "-c", "import asyncpg, botocore.session, psycopg, uvloop"))
    check("it does not run as root", run(*inside, "id", "-u") == "10025\n")
    check("`check-config` reads the variables", "no mistakes" in run(*inside, "smtpmesh", "check-config"))
    with contextlib.suppress(smtplib.SMTPRecipientsRefused):
        submit(2525, client="127.0.0.2")
        raise TrialError("a client outside SMTPMESH_NETWORKS may relay")
    submit(2525, 2)
    wait_for("a finding", lambda: "CRITICAL" in run(*inside, "sh", "-c", "smtpmesh health || :"))
    check("the container is healthy while its smart host is down", succeeds(*probe))
    run("podman", "kill", "--signal=STOP", "relay")
    check("it is unhealthy while its process is frozen", not succeeds(*probe))
    run("podman", "kill", "--signal=CONT", "relay")
    run("podman", "stop", "--time=75", "relay")
    check("it stops in order", run("podman", "inspect", "--format={{.State.ExitCode}}", "relay") == "0\n")
    run(*start, "--replace", *variables, "smtpmesh")
    receive(2)
    check("a new container delivers the mail on the volume", True)


def try_compose(build: Build) -> None:
    """Start the compose file, and send mail to each relay before and after one smart host stops."""
    load_image(build)
    up = ["podman-compose", "-p", "trial", "-f", build.provide("source") / "deploy/compose/compose.yaml", "up", "-d"]
    run(*up, "cluster")  # Debian's podman-compose does not wait for a dependency to complete
    check("the certificates are made", run("podman", "wait", "trial_cluster_1") == "0\n")
    run(*up)

    def count_arrived(*sinks: str) -> int:
        return sum(run("podman", "exec", f"trial_{sink}_1", "cat", "/tmp/ledger").count("\n") for sink in sinks)

    def knows_all(node: str) -> bool:
        listed = json.loads(run("podman", "exec", f"trial_{node}_1", "smtpmesh", "nodes", "--json"))["nodes"]
        return len(listed) == 3

    wait_for("a cluster of three", lambda: all(map(knows_all, ("mx1", "mx2", "mx3"))))
    for port in (2525, 2526, 2527):
        submit(port, 5)
    wait_for("15 messages", lambda: count_arrived("sink-1", "sink-2") == 15)
    before = count_arrived("sink-2")
    run("podman", "stop", "trial_sink-1_1")
    for port in (2525, 2526, 2527):
        submit(port, 5)
    wait_for("15 more messages", lambda: count_arrived("sink-2") == before + 15)
    check("three relays form a cluster, and deliver all mail when a smart host stops", True)


# -- the parts ---------------------------------------------------------------------------------------------------------

TRIALS = {
    "wheel": lambda build: try_pip(build, "wheel"),
    "git": lambda build: try_pip(build, "git URL"),
    "debian": try_debian,
    "image": try_image,
    "compose": try_compose,
}


def run_part(build: Build, part: str) -> bool:
    """Build what a part needs, run it in new namespaces, and return True if it passes."""
    files = build.provide(PARTS[part])
    if part == "chart":
        command = [sys.executable, "-m", "tests.bench.release_checks.chart", "--image", *files.glob("*.tar")]
        return subprocess.call(command, cwd=build.provide("source")) == 0
    if part == "debian":
        prepare_debian(build)
    elif PARTS[part] == "python":
        build.provide_wheels()
    with tempfile.TemporaryDirectory(prefix="smtpmesh-shipped-") as folder:
        os.chmod(folder, 0o755)
        inside = [*build.options, f"--inside={folder}", part]
        return kubernetes.run_isolated([sys.executable, "-m", "tests.bench.release_checks.shipped", *inside]) == 0


def run_inside(build: Build, part: str, folder: Path) -> int:
    """Run a part as the first process of its namespaces, and return the exit code."""
    assert os.getpid() == 1, "this would change the host"
    if (
        child := os.fork()
    ):  # the first process must collect orphans, or podman takes a stopped container for a running one
        while (ended := os.wait())[0] != child:
            pass
        return os.waitstatus_to_exitcode(ended[1])
    run("ip", "link", "set", "lo", "up")
    if PARTS[part] != "python":
        kubernetes.hide_host(folder)
    try:
        TRIALS[part](build)
    except TrialError as error:
        print(error)
        if PARTS[part] == "image":
            subprocess.call(
                "podman ps -a; for it in $(podman ps -aq); do podman logs -n --tail=9 $it; done", shell=True
            )
        return 1
    return 0


def main() -> int:
    """Run the parts, note those that pass for `release`, and return the exit code."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("parts", nargs="*", default=list(PARTS), metavar="PART", help="the default is all parts")
    parser.add_argument("--inside", type=Path, help=argparse.SUPPRESS)
    release.add_build_options(parser)
    options = parser.parse_args()
    if unknown := set(options.parts) - set(PARTS):
        parser.error(f"there is no part named {min(unknown)}; the parts are {', '.join(PARTS)}")
    build = Build(options.cache, options.commit, options.extras, options.base)
    if options.inside:
        return run_inside(build, options.parts[0], options.inside)
    needed = {"ip", "unshare", "pgrep"}.union(*(PROGRAMS[part] for part in options.parts))
    missing = sorted(name for name in needed if not shutil.which(name)) + ["root"] * (os.geteuid() != 0)
    if missing := missing + (kubernetes.find_missing() if "chart" in options.parts else []):
        parser.error(f"the trial needs {', '.join(missing)}; docs/contributing.md names the packages")
    failed = False
    for part in options.parts:
        began = time.monotonic()
        build.note_result(part, passed=False)
        build.note_result(part, passed=run_part(build, part))
        failed |= not build.has_passed(part)
        print(
            f"{part}: {'passed' if build.has_passed(part) else 'FAILED'} in {time.monotonic() - began:.0f} s",
            flush=True,
        )
    return int(failed)


if __name__ == "__main__":
    sys.exit(main())
