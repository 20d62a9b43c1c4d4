#!/usr/bin/env python3
"""Derives the version of a build. As a script, it prints the version of this source tree.

`smtp_edge/RELEASE` has the number of the last release, and the commit that changed this file is that release. Tags
are not needed, because they do not travel with every clone. After the release 0.2.0, builds have these versions, in
the order in which pip and apt sort them:

    0.2.0                                   the release
    0.2.1.dev0                              a copy of the files that names no commit
    0.2.1.dev0+20270105093000.g1a2b3c4d     a commit whose distance is unknown, with its time in UTC
    0.2.1.dev14+g1a2b3c4d                   the 14th commit after the release

The distance is unknown in the output of `git archive`, and in a shallow clone that does not reach behind the release.
There the release itself is recognised by its tag, `v0.2.0`. A source distribution keeps the version that it was built
with. Changes that are not committed do not count.
"""

import re
import shutil
import subprocess
import time
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
RELEASE = "smtp_edge/RELEASE"
BUILT = "smtp_edge/VERSION"
"""The file in which wheels and source distributions carry their version."""
ARCHIVED = "deploy/archived-commit.txt"
"""The file in which `git archive` replaces a placeholder with the commit's hash, time and tags."""
HASH_LENGTH = 8


def find_version(root=ROOT):
    """Return the version of the source tree at `root`."""
    if (root / BUILT).exists():
        return (root / BUILT).read_text().strip()
    release = (root / RELEASE).read_text().strip()
    following = re.sub(r"\d+$", lambda number: str(int(number[0]) + 1), release)
    is_clone = has_history(root)
    described = git(root, "log", "-1", "--format=%H %ct %D") if is_clone else (root / ARCHIVED).read_text()
    if described.startswith("$"):
        return f"{following}.dev0"
    commit, seconds, *names = described.replace(",", " ").split()
    distance = count_commits_since_release(root) if is_clone else None
    if distance == 0 or (distance is None and f"v{release}" in names):
        return release
    if distance is None:
        made_at = time.strftime("%Y%m%d%H%M%S", time.gmtime(int(seconds)))
        return f"{following}.dev0+{made_at}.g{commit[:HASH_LENGTH]}"
    return f"{following}.dev{distance}+g{commit[:HASH_LENGTH]}"


def to_debian(version):
    """Return a version as Debian writes it, where only `~` sorts before the release that it leads to."""
    return version.replace("rc", "~rc").replace(".dev", "~dev")


def has_history(root):
    """Return True if git can read the last commit. The `.git` of a copied worktree names a folder that is not here."""
    if not ((root / ".git").exists() and shutil.which("git")):
        return False
    try:
        git(root, "log", "-1", "--", RELEASE)
    except subprocess.CalledProcessError:
        return False
    return True


def count_commits_since_release(root):
    """Return the number of commits after the release, or None if the clone's history does not show the release."""
    found = git(root, "log", "-1", "--format=%H %P", "--", RELEASE).split()
    # The oldest commit of a shallow clone has no parent, and seems to add every file.
    return int(git(root, "rev-list", "--count", f"{found[0]}..HEAD")) if len(found) > 1 else None


def git(root, *words):
    """Return the output of a git command, in a form that the user's settings do not change."""
    settings = ["-c", "log.showSignature=false", "-c", "log.follow=false"]
    # git refuses another user's clone unless it is named. Whoever builds this tree runs its code, and so trusts it.
    command = ["git", "-C", root, "--git-dir=.git", *settings, *words]
    return subprocess.check_output(command, text=True, stderr=subprocess.PIPE).strip()


if __name__ == "__main__":
    print(find_version())
