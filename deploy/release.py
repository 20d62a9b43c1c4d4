"""Builds the files of a release from the last commit, and tries them. Run it as `python3 deploy/run.py release`.

The files are the wheel, the source archive, both Debian packages, the image, the chart, the lock files and SHA256SUMS.
They are built from a clone of the commit, so that no change and no stray file of the checkout, such as a node's key,
gets into them. The output folder appears only when they have passed `bench shipped`, and the commit has passed
`bench scorecard`. A second run continues where the first has failed, because the cache keeps the files and notes what
they have passed.
"""

import argparse
import contextlib
import hashlib
import os
import platform
import re
import shutil
import subprocess
import sys
import sysconfig
import tempfile
from collections.abc import Iterable, Iterator
from pathlib import Path

from deploy.version import ROOT, find_version, git

LOCKS = ("requirements.lock", "requirements-extras.lock")
PARTS = {"wheel": "python", "git": "python", "debian": "debian", "image": "image", "compose": "image", "chart": "image"}
"""The parts of the trial, each with the kind of files that it needs."""
OWN_PYTHON = "/opt/python"
"""The folder of Python in the systems that `bootstrap` makes."""
OWN_BASE = "localhost/smtpmesh-base"
BOOTSTRAP = "mmdebstrap"
"""The value of `--base` with which buildah builds on a system that `bootstrap` makes, and asks no registry."""


class Build:
    """The files of one commit. Each kind is built when it is first asked for, and then kept in the cache."""

    def __init__(self, cache: Path, commit: str = "HEAD", extras: str = "", base: str = "") -> None:
        if not (ROOT / ".git").exists() or not shutil.which("git"):
            sys.exit("the files are built from a commit, which needs git and a clone")
        self.cache, self.commit, self.extras, self.base = cache.resolve(), git(ROOT, "rev-parse", commit), extras, base
        self.options = [f"--cache={self.cache}", f"--commit={self.commit}", f"--extras={extras}", f"--base={base}"]
        variant = f"-{hashlib.sha256(f'{extras} {base}'.encode()).hexdigest()[:8]}" if extras or base else ""
        self.folder = self.cache / f"{self.commit[:8]}{variant}-files"
        self.version = find_version(self.provide("source"))

    def provide(self, kind: str) -> Path:
        """Return the folder with the `source`, or with the files for `python`, `debian`, the `image` or the `chart`."""
        if not (self.folder / kind).exists():
            print(f"building {self.folder / kind}", file=sys.stderr, flush=True)
            with completing(self.folder / kind) as folder:
                getattr(self, f"_build_{kind}")(folder)
        return self.folder / kind

    def note_result(self, part: str, *, passed: bool) -> None:
        """Record whether a part of the trial has passed with these files."""
        note = self.folder / f"{part}.passed"
        note.touch() if passed else note.unlink(missing_ok=True)

    def has_passed(self, part: str) -> bool:
        """Return True if the last run of a part of the trial has passed with these files."""
        return (self.folder / f"{part}.passed").exists()

    def collect(self, kinds: Iterable[str], output: Path) -> None:
        """Copy the files of some kinds into a new folder, with checksums as `sha256sum --check` reads them."""
        with completing(output) as folder:
            for kind in kinds:
                shutil.copytree(self.provide(kind), folder, dirs_exist_ok=True)
            sums = [f"{hashlib.sha256(it.read_bytes()).hexdigest()}  {it.name}\n" for it in sorted(folder.iterdir())]
            (folder / "SHA256SUMS").write_text("".join(sums))

    def provide_wheels(self) -> Path:
        """Return a folder from which pip can install and build everything without an index."""
        locks = [self.provide("source") / "deploy" / f"requirements-{name}.lock" for name in ("extras", "build")]
        digest = hashlib.sha256(b"".join(lock.read_bytes() for lock in locks))
        wheels = self.cache / f"wheels-{digest.hexdigest()[:8]}"
        if not wheels.exists():
            with completing(wheels) as folder:
                download_packages(folder, *locks)
        return wheels

    def _build_source(self, folder: Path) -> None:
        clone_commit(self.commit, folder)

    def _build_python(self, folder: Path) -> None:
        self._run(sys.executable, "-B", "-m", "hatchling", "build", "--directory", folder)
        for lock in LOCKS:
            shutil.copy(self.provide("source") / "deploy" / lock, folder)

    def _build_debian(self, folder: Path) -> None:
        (wheel,) = self.provide("python").glob("*.whl")
        self._run("env", "-C", folder, f"WHEEL={wheel}", self.provide("source") / "deploy/debian/build.sh", self.extras)

    def _build_chart(self, folder: Path) -> None:
        """Pack the Helm chart into a file for `helm install`, which is an archive of its folder."""
        file = folder / f"smtpmesh-{self.version.replace('+', '-')}-chart.tgz"
        self._run("git", "archive", "--prefix=smtpmesh/", "--output", file, "HEAD:deploy/helm/smtpmesh")

    def _build_image(self, folder: Path) -> None:
        """Build the image as a user does in a checkout, and save it as a file for `docker load`."""
        tag = self.version.replace("+", "-")  # a tag cannot contain a plus sign
        name, file = f"smtpmesh:{tag}", folder / f"smtpmesh-{tag}-image.tar"
        words = ["-t", name, "-f", "deploy/Dockerfile", "--build-arg", f"EXTRAS={self.extras}"]
        bootstraps = self.base == BOOTSTRAP
        if self.base and not bootstraps:
            words += ["--build-arg", f"BASE={self.base}"]
        if not bootstraps and has_docker():
            self._run("docker", "build", *words, ".")
            self._run("docker", "save", "-o", file, name)
            return
        buildah = ["buildah", "--root", self.cache / "images", "--runroot", self.cache / "images-run"]
        if os.geteuid() == 0:  # buildah would leave mounts behind
            buildah = ["unshare", "--mount", *buildah]
        build = [*buildah, "bud", "--format=docker", "--isolation=chroot", "--layers"]  # OCI has no HEALTHCHECK
        usual = re.findall(r"ARG BASE=(.*)", (self.provide("source") / "deploy/Dockerfile").read_text())
        if not self.base and subprocess.call([*buildah, "pull", "--quiet", "--retry=0", *usual]):
            print("the base image cannot be pulled, so one is made from Debian's packages", file=sys.stderr)
            bootstraps = True
        if bootstraps:
            words += self._work_without_registry(build)
        run(*build, *words, ".", folder=self.provide("source"))
        run(*buildah, "push", "--quiet", name, f"docker-archive:{file}:{name}")

    def _work_without_registry(self, build: list[str | Path]) -> list[str]:
        """Make a base image from Debian's packages, and return the options that build on it.

        Such a network often has a mirror of the package index that only this machine's pip knows or trusts, so the
        build gets its wheels from a folder.
        """
        base = self.cache / "base"
        if not base.exists():
            with completing(base) as folder:
                bootstrap(folder / "root.tar")
        (base / "Dockerfile").write_text("FROM scratch\nADD root.tar /\n")
        (base / "pip.conf").write_text("[global]\nno-index = true\nfind-links = /wheels\n")
        run(*build, "-t", OWN_BASE, base)
        mounts = [f"--volume={self.provide_wheels()}:/wheels:ro", f"--volume={base}/pip.conf:/etc/pip.conf:ro"]
        return [f"--build-arg=BASE={OWN_BASE}", *mounts]

    def _run(self, *words: str | Path) -> None:
        """Run a command in the source, with the commit's time for the files that it makes."""
        made_at = git(ROOT, "log", "-1", "--format=%ct", self.commit)
        run("env", f"SOURCE_DATE_EPOCH={made_at}", *words, folder=self.provide("source"))


def main() -> None:
    """Check that everything can be built, then build and try it, and print the checksums."""
    parser = argparse.ArgumentParser("python3 deploy/run.py release", description=__doc__)
    add_build_options(parser)
    parser.add_argument("--output", type=Path, metavar="FOLDER", help="a new folder; the default is dist/VERSION")
    parser.add_argument("--no-debian", dest="debian", action="store_false", help="leave out the Debian packages")
    parser.add_argument("--no-image", dest="image", action="store_false", help="leave out the image and the chart")
    parser.add_argument("--no-trial", dest="trial", action="store_false", help="only for a commit between releases")
    parser.add_argument("--parts", nargs="+", choices=PARTS, default=PARTS, help="run only these parts of the trial")
    options = parser.parse_args()
    build = Build(options.cache, options.commit, options.extras, options.base)
    if git(ROOT, "status", "--porcelain"):
        print("changes that are not committed are left out", file=sys.stderr)
    if options.debian and not shutil.which("dpkg-deb"):
        sys.exit("the Debian packages can only be built on Debian; add --no-debian to leave them out")
    if options.image and not (shutil.which("buildah") or has_docker()):
        sys.exit("the image needs a working docker or buildah; add --no-image to leave it out")
    if not options.trial and ".dev" not in build.version:
        sys.exit(f"{build.version} is a release, so its files must pass the trial")
    output = (options.output or ROOT / "dist" / build.version).resolve()
    if output.exists():
        sys.exit(f"{output} exists; remove it, or name another folder with --output")
    kinds = ["python", *["debian"] * options.debian, *["image", "chart"] * options.image]
    untried = [part for part in options.parts if PARTS[part] in kinds and not build.has_passed(part)]
    if options.trial and not build.has_passed("scorecard"):
        run(sys.executable, "-m", "tests.bench.release_checks.scorecard", f"--commit={build.commit}", folder=ROOT)
        build.note_result("scorecard", passed=True)
    if options.trial and untried:
        run(sys.executable, "-m", "tests.bench.release_checks.shipped", *build.options, *untried, folder=ROOT)
    build.collect(kinds, output)
    print(f"smtpmesh {build.version} is in {output}:\n{(output / 'SHA256SUMS').read_text()}", end="")


def add_build_options(parser: argparse.ArgumentParser) -> None:
    """Add the options that a release shares with its trial."""
    cache = ROOT / "build" / "release"
    parser.add_argument("--cache", type=Path, default=cache, metavar="FOLDER", help="the default is build/release")
    parser.add_argument("--commit", default="HEAD", help="the default is the last commit")
    parser.add_argument("--extras", default="", metavar="EXTRA,...", help="extras to add to the package and the image")
    parser.add_argument("--base", default="", metavar="IMAGE", help=f"a Debian image with Python, or {BOOTSTRAP}")


def has_docker() -> bool:
    """Return True if Docker works. Its command can be installed without its server."""
    return bool(shutil.which("docker")) and not subprocess.run(["docker", "info"], capture_output=True).returncode


def clone_commit(commit: str, folder: Path) -> None:
    """Check out a commit of this repository in a clone of its own."""
    run("git", "clone", "-q", "--no-checkout", "--config=core.autocrlf=false", ROOT, folder)
    run("git", "-C", folder, "checkout", "-q", "--detach", commit)


def bootstrap(target: Path, *packages: str) -> None:
    """Install the smallest system of this machine's Debian release into a folder or tar file.

    It gets some packages, and this version of Python with its commands in /usr/local/bin.
    """
    included = ",".join(["ca-certificates", *packages])
    suite = platform.freedesktop_os_release()["VERSION_CODENAME"]
    with tempfile.TemporaryDirectory() as folder:
        stage_python(Path(folder))
        hooks = [f"--customize-hook=copy-in {folder}/python /opt", f"--customize-hook=copy-in {folder}/bin /usr/local"]
        run("mmdebstrap", "--quiet", "--variant=minbase", f"--include={included}", *hooks, suite, target)


def stage_python(folder: Path) -> None:
    """Create `python` in a folder, which runs once it is moved to `OWN_PYTHON`, and `bin` with links to that place.

    It is conda-forge's build, which needs no libraries from the system. It is made to trust the system's authorities.
    """
    version = sysconfig.get_python_version()
    prefix = folder / "python"
    places = ["--prefix", prefix, "--relocate-prefix", OWN_PYTHON, "--always-copy"]
    packages = ["--override-channels", "--channel=conda-forge", f"python={version}"]
    run("micromamba", "create", "--yes", "--quiet", *places, *packages)
    (prefix / "ssl/cert.pem").unlink()
    (prefix / "ssl/cert.pem").symlink_to("/etc/ssl/certs/ca-certificates.crt")
    (folder / "bin").mkdir()
    for name in ("python3", f"python{version}"):
        (folder / "bin" / name).symlink_to(f"{OWN_PYTHON}/bin/{name}")


def download_packages(folder: Path, *locks: Path) -> None:
    """Download the packages of lock files for this Python, and the tools that build those without wheels."""
    run(sys.executable, "-m", "venv", folder / "venv")
    download = [folder / "venv/bin/pip", "download", "-qq", "--dest", folder]
    for lock in locks:
        run(*download, "--require-hashes", "--no-deps", "-r", lock)
    run(*download, "hatchling", "setuptools", "wheel")
    shutil.rmtree(folder / "venv")


@contextlib.contextmanager
def completing(target: Path) -> Iterator[Path]:
    """Yield an empty folder, and rename it to `target` unless an exception is raised."""
    partial = target.with_name(f"{target.name}.partial")
    shutil.rmtree(partial, ignore_errors=True)
    partial.mkdir(parents=True)
    yield partial
    partial.rename(target)


def run(*words: str | Path, folder: Path | None = None) -> None:
    """Run a command. Exit if it fails."""
    if not shutil.which(words[0]):
        sys.exit(f"{words[0]} is not installed")
    if subprocess.call(words, cwd=folder, umask=0o022):
        sys.exit(f"this failed: {' '.join(map(str, words))}")


if __name__ == "__main__":
    main()
