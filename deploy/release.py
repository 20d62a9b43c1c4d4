"""Builds the files of a release from the last commit. Run it as `python3 deploy/run.py release`.

The files are the wheel, the source archive, both Debian packages, the image, the lock files and SHA256SUMS. They are
built from a copy of the commit, so that no change and no stray file of the checkout, such as a node's key, gets into
them. The output folder appears only when all of them are complete.
"""

from __future__ import annotations

import argparse
import hashlib
import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from deploy.version import BUILT, ROOT, find_version, git

ENGINES = ("docker", "podman")
LOCKS = ("requirements.lock", "requirements-extras.lock")


def main() -> None:
    """Check that everything can be built, then build it and print the checksums."""
    options = parse_arguments()
    if not (ROOT / ".git").exists() or not shutil.which("git"):
        sys.exit("a release is built from a commit, so it needs git and a clone")
    if options.debian and not shutil.which("dpkg-deb"):
        sys.exit("the Debian packages can only be built on Debian; add --no-debian to leave them out")
    engine = find_engine() if options.image else None
    if options.image and engine is None:
        sys.exit("the image needs a working docker or podman; add --no-image to leave it out")
    version = find_version()
    output = (options.output or ROOT / "dist" / version).resolve()
    if output.exists():
        sys.exit(f"{output} exists; remove it, or name another folder with --output")
    if git(ROOT, "status", "--porcelain"):
        print("changes that are not committed are left out", file=sys.stderr)
    os.environ["SOURCE_DATE_EPOCH"] = git(ROOT, "log", "-1", "--format=%ct")
    with tempfile.TemporaryDirectory(prefix="smtpmesh-release-") as work:
        source, built = Path(work, "source"), Path(work, "built")
        export_commit(source, version)
        run(sys.executable, "-B", "-m", "hatchling", "build", "--directory", built, folder=source)
        if options.debian:
            (wheel,) = built.glob("*.whl")
            run(source / "deploy/debian/build.sh", options.extras, folder=built, WHEEL=str(wheel))
        if engine:
            build_image(engine, options.base, version, source, built)
        for lock in LOCKS:
            shutil.copy(source / "deploy" / lock, built)
        checksums = list_checksums(built)
        (built / "SHA256SUMS").write_text(checksums)
        output.parent.mkdir(parents=True, exist_ok=True)
        shutil.move(built, output)
    print(f"smtpmesh {version} is in {output}:\n{checksums}", end="")


def parse_arguments() -> argparse.Namespace:
    """Read the command line."""
    parser = argparse.ArgumentParser("python3 deploy/run.py release", description=__doc__)
    parser.add_argument("--output", type=Path, metavar="FOLDER", help="a new folder; the default is dist/VERSION")
    parser.add_argument("--extras", default="", metavar="EXTRA,...", help="extras to put into the Debian package")
    parser.add_argument("--base", metavar="IMAGE", help="another Debian image to build the image on")
    parser.add_argument("--no-debian", dest="debian", action="store_false", help="leave out the Debian packages")
    parser.add_argument("--no-image", dest="image", action="store_false", help="leave out the image")
    return parser.parse_args()


def find_engine() -> str | None:
    """Return the first container engine that works. Docker's command can be installed without its server."""
    for engine in filter(shutil.which, ENGINES):
        if subprocess.run([engine, "info"], capture_output=True, check=False).returncode == 0:
            return engine
    return None


def export_commit(folder: Path, version: str) -> None:
    """Write the files of the last commit into a new folder, with the version that their builds are to have."""
    folder.mkdir()
    archive = subprocess.check_output(["git", "-C", ROOT, "-c", "tar.umask=022", "archive", "HEAD"])
    subprocess.run(["tar", "-xpC", folder], input=archive, check=True)
    (folder / BUILT).write_text(f"{version}\n")


def build_image(engine: str, base: str | None, version: str, source: Path, built: Path) -> None:
    """Build the image, and save it as a file for `docker load`."""
    tag = version.replace("+", "-")  # a tag cannot contain a plus sign
    words = ["build", "-t", f"smtpmesh:{tag}", "-f", "deploy/Dockerfile"]
    words += ["--build-arg", f"BASE={base}"] if base else []
    run(engine, *words, ".", folder=source, BUILDAH_FORMAT="docker")  # podman's own format has no HEALTHCHECK
    run(engine, "save", "-o", f"smtpmesh-{tag}-image.tar", f"smtpmesh:{tag}", folder=built)


def list_checksums(folder: Path) -> str:
    """Return the checksums of the files in a folder, as `sha256sum --check` reads them."""
    files = sorted(folder.iterdir())
    return "".join(f"{hashlib.sha256(file.read_bytes()).hexdigest()}  {file.name}\n" for file in files)


def run(*words: str | Path, folder: Path, **variables: str) -> None:
    """Run a command in a folder, with further environment variables. Exit if it fails."""
    if subprocess.call(words, cwd=folder, env=os.environ | variables):
        sys.exit(f"this failed: {' '.join(map(str, words))}")


if __name__ == "__main__":
    main()
