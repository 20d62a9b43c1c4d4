"""Only the package smtpmesh-mta takes the place of the machine's mail server. Nothing is installed here."""

import re
import shutil
import subprocess
from pathlib import Path

import pytest

DEBIAN = Path(__file__).parents[2] / "deploy" / "debian"


def test_the_main_package_can_be_installed_beside_another_mail_server() -> None:
    scripts = (DEBIAN / "build.sh").read_text() + (DEBIAN / "postinst").read_text()
    assert re.findall(r"^[^#\n]*(mail-transport-agent|sendmail|mailq|newaliases|/var/spool)", scripts, re.M) == []


@pytest.mark.skipif(shutil.which("dpkg-deb") is None, reason="needs dpkg-deb")
def test_the_second_package_is_the_mail_transport_agent(tmp_path: Path) -> None:
    def run(*words: str | Path) -> str:
        return subprocess.run(words, cwd=tmp_path, check=True, capture_output=True, text=True).stdout

    run(DEBIAN / "build-mta.sh", "1.2")
    fields = run("dpkg-deb", "--field", "smtpmesh-mta_1.2_all.deb", "Depends", "Provides", "Conflicts")
    assert fields == "Depends: smtpmesh (>= 1.2)\nProvides: mail-transport-agent\nConflicts: mail-transport-agent\n"
    run("dpkg-deb", "--extract", "smtpmesh-mta_1.2_all.deb", "root")
    for command in ("sbin/sendmail", "lib/sendmail", "bin/mailq", "bin/newaliases", "sbin/postqueue"):
        assert (tmp_path / "root/usr" / command).read_text() == (DEBIAN / "sendmail").read_text()
