"""Installs and unpacks Debian's packages."""

import os
import re
import shutil
import subprocess
import sys

from deploy.tasks.shell import fail, say

APT_SERVICES = {
    "knot": "knot",
    "unbound": "unbound",
    "dovecot-core": "dovecot",
    "clamav-daemon": "clamav-daemon",
    "clamav-milter": "clamav-milter",
    "opendkim": "opendkim",
    "rspamd": "rspamd",
    "postgresql": "postgresql",
    "pgbouncer": "pgbouncer",
    "haproxy": "haproxy",
    "openssh-server": "ssh",
}
"""Packages whose installation would start a service of the machine, and that service: tests run their own instances."""
POLICY = "/usr/sbin/policy-rc.d"
"""Asked by Debian's packages whether they may start services."""


def is_installed(package: str) -> bool:
    """Return True if the Debian package is installed."""
    words = ["dpkg-query", "-W", "-f", "${db:Status-Abbrev}", package]
    shown = subprocess.run(words, capture_output=True, text=True, check=False)
    return shown.stdout.startswith("ii")


def list_unmet_libraries(depends: str) -> list[str]:
    """Return the libraries of a field `Depends` that are not installed, or not in a version that it allows."""
    libraries = re.findall(r"(?:^|,) *(lib[a-z0-9.+-]+)(?: \(([<=>]+) ([^)]+)\))?", depends)
    return [name for name, relation, version in libraries if not _has_version(name, relation, version)]


def _has_version(package: str, relation: str, version: str) -> bool:
    """Return True if a package is installed in a fitting version. Without a `relation`, any version fits."""
    if not is_installed(package):
        return False
    if not relation:
        return True
    installed = subprocess.check_output(["dpkg-query", "-W", "-f", "${Version}\n", package], text=True).split()[0]
    return subprocess.call(["dpkg", "--compare-versions", installed, relation, version]) == 0


def install_packages(packages: list[str], purpose: str, optional: bool = False) -> None:
    """Install Debian packages. Without root or apt-get, print the command to run instead."""
    line = "apt-get install -y --no-install-recommends {}".format(" ".join(packages))
    if os.geteuid() != 0 or shutil.which("apt-get") is None:
        say(f"missing {purpose}: as root, run: {line}")
        if not optional:
            sys.exit(1)
        return
    say("installing {} {}".format(", ".join(packages), purpose))
    # RUNLEVEL: Debian then starts none of the servers that it installs
    silent = dict(os.environ, DEBIAN_FRONTEND="noninteractive", LC_ALL="C.UTF-8", RUNLEVEL="1")
    selections = "postfix postfix/main_mailer_type select No configuration\n"
    if "postfix" in packages and shutil.which("debconf-set-selections"):
        subprocess.run(["debconf-set-selections"], input=selections, text=True, env=silent, check=False)
    subprocess.call(["apt-get", "update", "-qq"], env=silent)
    services = [APT_SERVICES[name] for name in packages if name in APT_SERVICES]
    code = install_quietly([*line.split(), "-qq"], silent, services)
    if code and not optional:
        sys.exit(fail(f"apt-get failed; by hand: {line}"))
    if code:
        say("apt-get failed; tests that need {} will be skipped".format(", ".join(packages)))


def install_quietly(words: list[str], silent: dict[str, str], services: list[str]) -> int:
    """Run apt-get so that none of these services starts, now or at boot."""
    forbid = bool(services) and not os.path.exists(POLICY)
    if forbid:
        with open(POLICY, "w") as file:
            file.write("#!/bin/sh\nexit 101\n")
        os.chmod(POLICY, 0o755)
    try:
        code = subprocess.call(words, env=silent, stdout=subprocess.DEVNULL)
    finally:
        if forbid:
            os.remove(POLICY)
    if services and shutil.which("systemctl"):
        quiet = {"stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL}
        subprocess.call(["systemctl", "disable", *services], **quiet)
    return code


def download(packages: list[str], folder: str) -> bool:
    """Download Debian packages into a folder, one by one if that fails. Return True if all arrived."""
    words = ["apt-get", "-qq", "-o", "APT::Sandbox::User=root", "download"]
    quiet = {"stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL}
    if subprocess.call([*words, *packages], cwd=folder, **quiet) == 0:
        return True
    subprocess.call(["apt-get", "update", "-qq"], **quiet)
    failed = [name for name in packages if subprocess.call([*words, name], cwd=folder, **quiet) != 0]
    return not failed


def read_field(file: str, name: str) -> str:
    """Return a control field of a Debian package file."""
    return subprocess.check_output(["dpkg-deb", "-f", file, name], text=True).strip()


def unpack(file: str, target: str) -> None:
    """Unpack a Debian package file into a folder, completely or not at all."""
    partial = target + ".partial"
    shutil.rmtree(partial, ignore_errors=True)
    os.makedirs(partial)
    if subprocess.call(["dpkg-deb", "-x", file, partial]) == 0:
        shutil.rmtree(target, ignore_errors=True)
        os.rename(partial, target)
