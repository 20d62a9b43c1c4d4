"""The servers of a page of the manual, on which a test runs the page's commands as printed.

Each machine is a set of namespaces with its own name, address, /etc and /var/lib, and its service runs as an ordinary
user. The checkout stands in for the installation, and scripts for systemd and ssh.
"""

import re
import smtplib
import socketserver
import ssl
import subprocess
import sys
import threading
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import dns.message
import dns.rrset
from aiosmtpd.controller import Controller

from tests.support.processes.namespaces import Halves, call_inside, ip
from tests.support.processes.scene import wait_until
from tests.support.servers.login_host import LoginHost

ROOT = Path(__file__).resolve().parents[3]
PROVIDERS = {"smtp.a.example": ("203.0.113.1", "relay@example.org"), "smtp.b.example": ("203.0.113.2", "example-org")}
"""The address of each provider, and the user of its account. The password is the provider's name."""
RESOLVER, APPLICATION, STRANGER = "203.0.113.53", "198.51.100.7", "203.0.113.7"
TYPED = {"smtpmesh init": "smtp.a.example\nsmtp.b.example\n", "smtpmesh user": "secret\nsecret\n"}
"""What the reader types at the prompts of a command."""
WAIT_S = 180
BOOT = """
mount -t tmpfs -o mode=755 none /run
mkdir -p /run/systemd/system /run/bin /run/source /run/venv /run/machines
mount --rbind /proc /run/machines
mount -t proc none /proc
mount --bind "$2" /run/source
mount --bind "$3" /run/venv
cp -a /etc /run/etc
mount --bind /run/etc /etc
mount -t tmpfs -o mode=755 none /var/lib
echo "$1" > /proc/sys/kernel/hostname
rm -rf /etc/smtpmesh /etc/resolv.conf /etc/hosts
cp hosts resolv.conf providers.pem /etc
install smtpmesh ssh systemctl /run/bin
sed -i /^smtpmesh:/d /etc/passwd /etc/group
echo smtpmesh:x:10025:10025::/var/lib/smtpmesh:/usr/sbin/nologin >> /etc/passwd
echo smtpmesh:x:10025: >> /etc/group
echo booted
exec cat
"""
"""Sets up a machine, which ends with all its processes when its standard input is closed."""
FILES = {
    "hosts": "127.0.0.1 localhost\n" + "".join(f"{address} {name}\n" for name, (address, _) in PROVIDERS.items()),
    "resolv.conf": f"nameserver {RESOLVER}\n",
    "smtpmesh": '#!/bin/sh\nexec /run/venv/bin/python -m smtp_edge.cli "$@"\n',
    "ssh": """#!/bin/sh -e
shift $(($# - 2))
spaces=/run/machines/$(cat "/run/$1.pid")/ns
exec nsenter --mount="$spaces/mnt" --net="$spaces/net" sh -c "$2"
""",
    "systemctl": """#!/bin/sh -e
test "$*" = "enable --now smtpmesh"
setpriv --reuid smtpmesh --regid smtpmesh --clear-groups \\
    --inh-caps +net_bind_service --ambient-caps +net_bind_service \\
    smtpmesh run --config /etc/smtpmesh/node.toml > /run/log 2>&1 < /dev/null &
until grep -qs node.ready /run/log; do kill -0 $! || { cat /run/log >&2; exit 1; }; sleep 0.1; done
""",
}
ENVIRONMENT = {
    "PATH": "/run/bin:/usr/sbin:/usr/bin:/sbin:/bin",
    "PYTHONPATH": "/run/source",
    "SSL_CERT_FILE": "/etc/providers.pem",
    "LANG": "C.UTF-8",
}


class Machine:
    """A server of the page."""

    def __init__(self, pid: int) -> None:
        self.pid = pid
        self.root = Path(f"/proc/{pid}/root")
        self._enter = [
            "nsenter",
            f"--target={pid}",
            "--mount",
            "--uts",
            "--net",
            f"--pid=/proc/{pid}/ns/pid_for_children",
        ]

    def start(self, command: str) -> subprocess.Popen[str]:
        """Start a command without a terminal, so that it reads passwords from its standard input."""
        words, pipe = [*self._enter, "bash", "-o", "pipefail", "-c", command], subprocess.PIPE
        return subprocess.Popen(
            words, stdin=pipe, stdout=pipe, stderr=subprocess.STDOUT, text=True, env=ENVIRONMENT, start_new_session=True
        )

    def run(self, command: str) -> tuple[int, str]:
        process = self.start(command)
        output, _ = process.communicate(TYPED.get(" ".join(command.split()[:2]), ""), WAIT_S)
        return process.returncode, output


class Site:
    """The machines, and the providers and the name server outside of them.

    `servers` has the address of each machine by its name. The first reaches the others by ssh.
    """

    def __init__(self, servers: Mapping[str, str], folder: Path, network: Halves, stack: ExitStack) -> None:
        self.network = network
        self.outside = network.space("outside")
        self.zone: dict[str, str] = {}
        """The value of each published TXT record, as in a zone file."""
        outside = [RESOLVER, APPLICATION, STRANGER, *(address for address, _ in PROVIDERS.values())]
        for member, address in [*servers.items(), *(("outside", address) for address in outside)]:
            ip("-n", network.space(member), "addr", "add", f"{address}/24", "dev", "eth0")
            ip("-n", network.space(member), "route", "replace", "default", "dev", "eth0")
        self.providers = {name: LoginHost(user, name) for name, (_, user) in PROVIDERS.items()}
        self._start_providers(folder, stack)
        self._start_resolver(stack)
        for name, text in FILES.items():
            (folder / name).write_text(text)
        self.machines = {name: stack.enter_context(boot(name, network, folder)) for name in servers}
        first, *_ = self.machines.values()
        for name, address in servers.items():
            (first.root / f"run/{address}.pid").write_text(str(self.machines[name].pid))

    def _start_providers(self, folder: Path, stack: ExitStack) -> None:
        names = ",".join(f"DNS:{name}" for name in PROVIDERS)
        make = "openssl req -x509 -newkey ed25519 -nodes -subj /CN=providers -keyout providers.key -out providers.pem"
        subprocess.run([*make.split(), "-addext", f"subjectAltName={names}"], cwd=folder, check=True)
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        tls.load_cert_chain(folder / "providers.pem", folder / "providers.key")
        for name, provider in self.providers.items():
            settings = {"tls_context": tls, "auth_required": True, "authenticator": provider.authenticate}
            server = Controller(provider, PROVIDERS[name][0], 587, server_hostname=name, ready_timeout=20, **settings)
            call_inside(self.outside, server.start)
            stack.callback(server.stop)

    def _start_resolver(self, stack: ExitStack) -> None:
        def answer(request: Any, client: Any, _server: Any) -> None:
            response = dns.message.make_response(dns.message.from_wire(request[0]), recursion_available=True)
            name = str(response.question[0].name)
            if name in self.zone:
                response.answer.append(dns.rrset.from_text(name, 60, "IN", "TXT", self.zone[name]))
            request[1].sendto(response.to_wire(), client)

        server = stack.enter_context(call_inside(self.outside, lambda: socketserver.UDPServer((RESOLVER, 53), answer)))
        threading.Thread(target=server.serve_forever, daemon=True).start()
        stack.callback(server.shutdown)

    def follow(self, block: str) -> None:
        """Run the commands of a block, each on the machine of its prompt, and compare what they print with the page."""
        token = ""
        with ExitStack() as stack:
            for name, command, shown in re.findall(r"(?m)^(\w+)# (.*)\n((?:(?!\w+# ).*\n)*)", block):
                machine = self.machines[name]
                if command.startswith("smtpmesh invite"):
                    inviting = stack.enter_context(machine.start(command))
                    stack.callback(inviting.kill)
                    token = next(line for line in inviting.stdout or () if "smtpmesh join" in line).split()[-1]
                    continue
                if command.startswith(("smtpmesh health", "smtpmesh routes")):  # a reader is slower than gossip
                    wait_until(lambda: prints(machine.run(command)[1], shown), WAIT_S, shown)  # noqa: B023
                    continue
                code, output = machine.run(command.replace("smi1-...", token))
                assert (code, prints(output, shown)) == (0, True), f"{command}\n{output}"
                self.zone.update(re.findall(r"(?m)^(\S+) IN TXT (.*)", output))

    def submit(self, source: str, server: str, tls: ssl.SSLContext | None = None) -> None:
        """Send a message from an address outside. With `tls`, log in at port 587."""
        port = 587 if tls else 25
        with call_inside(
            self.outside, lambda: smtplib.SMTP(server, port, "app.example.org", WAIT_S, (source, 0))
        ) as smtp:
            if tls:
                smtp.starttls(context=tls)
                smtp.login("shop", "secret")
            smtp.sendmail("shop@example.org", "ann@example.net", "From: shop@example.org\nSubject: hi\n\nhello\n")

    def list_delivered(self) -> list[bytes]:
        return [mail.original_content for provider in self.providers.values() for mail in provider.envelopes]


@contextmanager
def boot(name: str, network: Halves, folder: Path) -> Iterator[Machine]:
    private = ["unshare", "--mount", "--uts", "--pid", "--fork", "--kill-child"]
    command = [*network.inside(name), *private, "sh", "-ec", BOOT, "sh", name, str(ROOT), sys.prefix]
    with subprocess.Popen(command, cwd=folder, stdin=subprocess.PIPE, stdout=subprocess.PIPE, umask=0o022) as process:
        assert process.stdout is not None
        assert process.stdout.readline() == b"booted\n"
        yield Machine(process.pid)


def prints(output: str, shown: str) -> bool:
    """Return True if a command's output has the text that the page shows, in which `...` stands for anything."""
    pattern = ".*".join(map(re.escape, shown.strip().split("...")))
    return re.search(pattern.replace("gw1", "gw[12]"), output) is not None  # node ids decide between equal gateways
