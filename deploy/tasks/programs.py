"""Lists and installs the other programs that tests need: real peers and tools."""

import glob
import os
import shutil
import subprocess
import tempfile
from concurrent.futures import ThreadPoolExecutor

from deploy.tasks import debian
from deploy.tasks.environment import NO_COMPILE
from deploy.tasks.shell import PYTHON, ROOT, VENV, read, say

PEERS = os.path.join(VENV, "peers")
APT_PEERS = {
    "swaks": "swaks",
    "postfix": "postfix",
    "openssl": "openssl",
    "ip": "iproute2",
    "nft": "nftables",
    "setpriv": "util-linux",
    "strace": "strace",
    "mkfs.btrfs": "btrfs-progs",
    "dovecot": "dovecot-core",
    "knotd": "knot",
    "unbound": "unbound",
    "imap": "dovecot-imapd",
    "lmtp": "dovecot-lmtpd",
    "pg_ctlcluster": "postgresql",
    "pgbouncer": "pgbouncer",
    "haproxy": "haproxy",
    "mariadbd": "mariadb-server-core",
    "curl": "curl",
    "sshd": "openssh-server",
    "dot": "graphviz",
    "msmtp": "msmtp",
    "mlmmj-receive": "mlmmj",
    "clamd": "clamav-daemon",
    "clamav-milter": "clamav-milter",
    "opendkim": "opendkim",
    "rspamd": "rspamd",
    "chromium": "chromium",
}
"""Commands that tests drive, and the Debian packages that bring them."""
APT_LIBRARIES = {
    "TLS in swaks": "libnet-ssleay-perl",
    "playwright's driver": "libatomic1",
    "Mailman and fail2ban": "python3-venv",
    "ldap: in postmap": "postfix-ldap",
    "mysql: in postmap": "postfix-mysql",
    "pgsql: in postmap": "postfix-pgsql",
    "sqlite: in postmap": "postfix-sqlite",
}
"""Libraries that programs of the tests need and nothing else brings, by their purpose."""
APT_UNPACKED = {
    "exim4-daemon-light": "usr/sbin/exim4",
    "opensmtpd": "usr/sbin/smtpd",
    "slapd": "usr/sbin/slapd",
    "nginx": "usr/sbin/nginx",
    "node-nodemailer": "usr/share/nodejs/nodemailer",
    "prometheus": "usr/bin/promtool",
    "postgrey": "usr/sbin/postgrey",
    "postsrsd": "usr/sbin/postsrsd",
    "cron": "usr/sbin/cron",
    "php8.2-cli": "usr/bin/php8.2",
    "fail2ban": "usr/bin/fail2ban-regex",
    "spamassassin": "usr/share/doc/spamassassin/examples",
    "python3-flufl.bounce": "usr/lib/python3/dist-packages/flufl/bounce/tests/data",
    "golang-github-jhillyerd-enmime-dev": "usr/share/gocode/src/github.com/jhillyerd/enmime/testdata",
    "libpython3.11-testsuite": "usr/lib/python3.11/test/test_email/data",
}
"""Debian packages that cannot be installed beside Postfix (Debian has one mail server for each machine), or of which
only some files are wanted: unpacked below .venv, never configured or started. The value is what tests look for."""
PIP_PEERS = {
    "mailman": ["mailman==3.3.10", "sqlalchemy<2.1"],
    "moto": ["moto==5.2.7", "flask", "flask-cors", "google-api-python-client==2.204.1", "mailgun==1.10.0"],
    "standardwebhooks": ["standardwebhooks==1.1.0"],
}
"""Programs from the Python package index, each in an environment of its own, since their libraries differ from ours."""
PEER_PYTHONS = {"mailman": "/usr/bin/python3"}
"""The programs that need an older Python. From 3.13 on, Mailman asks for `nntplib`, which the index does not have."""
VISITOR_TOOLS = ("iproute2", "mmdebstrap")
"""The Debian packages that make and enter the system of the part `visitor`."""


def install_peers() -> None:
    """Install the programs that slow tests use. Tests whose program cannot be installed are skipped."""
    path = os.environ.get("PATH", "") + ":/usr/sbin:/sbin:/usr/lib/dovecot"
    missing = [package for command, package in APT_PEERS.items() if shutil.which(command, path=path) is None]
    if shutil.which("dpkg-query"):
        missing += [package for package in APT_LIBRARIES.values() if not debian.is_installed(package)]
    if missing:
        debian.install_packages(sorted(missing), "as real peers for the tests", optional=True)
    with ThreadPoolExecutor() as beside:
        installed = beside.map(install_pip, PIP_PEERS, PIP_PEERS.values())
        unpack_peers()
        install_helm()
        install_biome()
        install_node()
        list(installed)


def install_visitor_tools() -> None:
    """Install the programs that the part `visitor` needs, if this machine allows it."""
    missing = [package for package in VISITOR_TOOLS if shutil.which("dpkg-query") and not debian.is_installed(package)]
    if missing:
        debian.install_packages(missing, "to make a bare Debian", optional=True)


def install_helm() -> None:
    """Install Helm for the chart's tests, unless the machine has it."""
    if not shutil.which("helm"):
        install_conda("helm", "kubernetes-helm", "helm")


def install_biome() -> str | None:
    """Install the linter for JavaScript, unless the machine has it. Return its path, or None."""
    return shutil.which("biome") or install_conda("biome", "biome=2.4", "biome")


def install_node() -> None:
    """Install the version of Node.js that `.node-version` names, unless the machine has it. Debian's is older."""
    wanted = read(os.path.join(ROOT, ".node-version")).strip()
    present = subprocess.check_output(["node", "--version"], text=True) if shutil.which("node") else ""
    if not present.startswith(f"v{wanted}."):
        install_conda("node", f"nodejs={wanted}", "node")


def install_conda(folder: str, package: str, command: str) -> str | None:
    """Install a program that Debian lacks below .venv, with micromamba from conda-forge. Return its path, or None."""
    prefix = os.path.join(PEERS, folder, "usr")
    program = os.path.join(prefix, "bin", command)
    if not os.path.exists(program) and shutil.which("micromamba"):
        say(f"installing {folder} below {os.path.relpath(PEERS, ROOT)} for the tests")
        words = ["micromamba", "create", "--yes", "--quiet", "--prefix", prefix, "--override-channels"]
        if subprocess.call([*words, "-c", "conda-forge", package], stdout=subprocess.DEVNULL):
            say(f"micromamba failed; tests that need {folder} will be skipped")
    return program if os.path.exists(program) else None


def unpack_peers() -> None:
    """Download and unpack the packages in APT_UNPACKED, and install or upgrade the libraries that they need."""
    missing = [name for name, found in APT_UNPACKED.items() if not os.path.exists(os.path.join(PEERS, name, found))]
    if not missing or not all(map(shutil.which, ("apt-get", "dpkg-deb", "dpkg-query"))):
        return
    say("unpacking {} below {} for the tests".format(", ".join(missing), os.path.relpath(PEERS, ROOT)))
    libraries = set()
    with tempfile.TemporaryDirectory(prefix="smtpmesh-peers-") as folder:
        if not debian.download(missing, folder):
            say("apt-get download failed for some or all; tests that need them will be skipped, and say so")
        for file in glob.glob(os.path.join(folder, "*.deb")):
            name, depends = (debian.read_field(file, field) for field in ("Package", "Depends"))
            debian.unpack(file, os.path.join(PEERS, name))
            if "bin/" in APT_UNPACKED[name]:
                libraries.update(debian.list_unmet_libraries(depends))
    if libraries:
        debian.install_packages(sorted(libraries), "as libraries of peers for the tests", optional=True)


def install_pip(package: str, requirements: list[str]) -> None:
    """Install a Python program into an environment of its own. The file `complete` marks success."""
    target = os.path.join(PEERS, package)
    complete = os.path.join(target, "complete")
    if os.path.exists(complete):
        return
    say(f"installing {package} below {os.path.relpath(PEERS, ROOT)} for the tests")
    shutil.rmtree(target, ignore_errors=True)
    quiet = {"stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL}
    words = [os.path.join(target, "bin", "python"), "-m", "pip", "install", "--quiet", "--no-input", NO_COMPILE]
    words += requirements
    python = shutil.which(PEER_PYTHONS.get(package, PYTHON)) or PYTHON
    if subprocess.call([python, "-m", "venv", target], **quiet) or subprocess.call(words, **quiet):
        say(f"pip failed; tests that need {package} will be skipped")
        shutil.rmtree(target, ignore_errors=True)
        return
    open(complete, "w").close()
