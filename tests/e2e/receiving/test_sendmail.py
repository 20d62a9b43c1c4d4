"""Local programs send through a link named `sendmail`: ordinary users, cron and PHP.

caller -> sendmail -> drop folder -> relay A (two workers) -> keeper
"""

import json
import os
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from smtp_edge.base.smtp.drop_folder import prepare_folder
from smtp_edge.testing.cluster import Relay
from smtp_edge.tools.demo.cluster import Cluster
from tests.conftest import find_command
from tests.support.processes.scene import wait_until
from tests.support.servers.keeper import Keeper, Kept

PROGRAM = Path(sys.executable).with_name("smtpmesh")
SETTINGS = """
[[sink]]
use = "restrictions"
with = { client = ["reject"], data = ["reject"] }
[[sink]]
use = "header_checks"
rule = "listener=sendmail"
with = { tables = ["regexp:{ {/^Subject: refuse/ REJECT not this}, {/^Subject: later/ REJECT 4.7.1 not now} }"] }
[[sender_limit]]
by = "sender"
only = ["bulk@demo.test"]
limits = ["1 recipients/hour"]
"""
AS_ROOT = pytest.mark.skipif(os.geteuid() != 0, reason="needs root to act as other users")
CRON = """
mount -t tmpfs none /run; mount -t tmpfs none /var/spool; mount -t tmpfs none /usr/sbin
mount -t overlay -o "lowerdir=$1/etc:/etc" none /etc; mount --bind "$1/etc/cron.d" /etc/cron.d
mkdir -p /var/spool/cron/crontabs; ln -s "$1/sendmail" /usr/sbin/sendmail; exec "$1/cron" -f
"""
"""Runs cron in a mount namespace in which it finds only the test's jobs and our sendmail."""


@dataclass
class Machine:
    folder: Path
    relay: Relay
    keeper: Keeper

    def call(self, name: str, *words: str, given: bytes = b"") -> subprocess.CompletedProcess[bytes]:
        environment = {**os.environ, "SMTPMESH_CONFIG": str(self.relay.config)}
        return subprocess.run(
            [self.folder / name, *words], input=given, capture_output=True, env=environment, timeout=60
        )

    def wait_for(self, word: bytes) -> Kept:
        wait_until(lambda: self.keeper.named(word), 30, f"a message with {word!r}")
        (message,) = self.keeper.named(word)
        return message


@pytest.fixture(scope="module")
def machine(module_folder: Path) -> Iterator[Machine]:
    """A relay that has started after twenty messages were sent."""
    for name in ("sendmail", "mailq", "newaliases", "postqueue"):
        (module_folder / name).symlink_to(PROGRAM)
    prepare_folder(str(module_folder / "drop"))
    with pytest.MonkeyPatch.context() as patch, Keeper() as keeper:
        patch.setenv("SMTPMESH_DROP", str(module_folder / "drop"))
        exits = {"k": keeper.port}
        with Cluster(
            module_folder / "c", relays=("A",), hosts=(), external=exits, settings=SETTINGS, workers=2
        ) as cluster:
            machine = Machine(module_folder, cluster.relays["relay A"], keeper)
            message = "MAIL FROM:<root>\nRCPT TO:<ann@demo.test>\nDATA\nSubject: early {}.\n.\n"
            assert (
                machine.call("sendmail", "-bs", given="".join(map(message.format, range(20))).encode()).returncode == 0
            )
            cluster.start()
            yield machine


def test_mail_from_before_the_start_arrives_once(machine: Machine) -> None:
    wait_until(lambda: not os.listdir(machine.folder / "drop"), 30, "an empty drop folder")
    for number in range(20):
        message = machine.wait_for(b"early %d." % number)
        assert message.sender == f"root@{machine.relay.hostname}"
        assert f"From: root@{machine.relay.hostname}\r\n".encode() in message.data


def test_a_large_message_arrives_unchanged(machine: Machine) -> None:
    machine.call("sendmail", "-i", "ann@demo.test", given=b"Subject: large\n\n" + b".\n\xc3\xb6 line\n" * 100_000)
    assert machine.wait_for(b"Subject: large").body == b".\r\n\xc3\xb6 line\r\n" * 100_000


@pytest.mark.parametrize(
    ("header", "reason"),
    [(b"Subject: refuse\n", b"not this"), (b"Received: by x\n" * 60, b"too many hops")],
    ids=range(2),
)
def test_a_refusal_becomes_a_bounce(machine: Machine, header: bytes, reason: bytes) -> None:
    assert machine.call("sendmail", "-fsue@demo.test", "ann@demo.test", given=header).returncode == 0
    bounce = machine.wait_for(reason)
    assert (bounce.sender, bounce.recipients) == ("", ["sue@demo.test"])


def test_a_message_above_a_whole_limit_is_bounced(machine: Machine) -> None:
    machine.call("sendmail", "-fbulk@demo.test", "ann@demo.test", "bob@demo.test", given=b"Subject: bulk\n")
    bounce = machine.wait_for(b"5.5.3")
    assert (bounce.sender, bounce.recipients) == ("", ["bulk@demo.test"])


def test_one_refused_recipient_is_bounced(machine: Machine) -> None:
    machine.call("sendmail", "-fsue@demo.test", "ann@demo.test", "bob@192.0.2.1", given=b"Subject: two\n\nfor both\n")
    # The bounce quotes the message, so both contain its words. They arrive in either order.
    wait_until(lambda: len(machine.keeper.named(b"for both")) >= 2, 30, "the message and its bounce")
    bounce, message = sorted(machine.keeper.named(b"for both"), key=lambda kept: kept.sender)
    assert (message.sender, message.recipients) == ("sue@demo.test", ["ann@demo.test"])
    assert (bounce.sender, bounce.recipients) == ("", ["sue@demo.test"])
    assert b"Final-Recipient: rfc822; bob@192.0.2.1" in bounce.body


def test_deferred_mail_stays_and_is_shown(machine: Machine) -> None:
    machine.call("sendmail", "ann@demo.test", given=b"Subject: later\n")
    wait_until(lambda: b"not now" in machine.call(str(PROGRAM), "health").stdout, 30, "a finding of health")
    wait_until(lambda: machine.call("mailq").stdout.endswith(b"-- 0 Kbytes in 1 Request.\n"), 30, "only this message")
    assert json.loads(machine.call("postqueue", "-j").stdout)["queue_name"] == "maildrop"
    assert machine.call("newaliases").returncode == 0
    (file,) = (machine.folder / "drop").iterdir()
    file.unlink()


@AS_ROOT
@pytest.mark.peer("setpriv")
def test_users_are_kept_apart_and_the_origin_is_recorded(machine: Machine) -> None:
    def run_as(user: int, *words: str | Path) -> int:
        command = ["setpriv", f"--reuid={user}", f"--regid={user}", "--clear-groups", *words]
        return subprocess.run(command, input=b"Subject: mine\n", capture_output=True, timeout=60, cwd="/").returncode

    if run_as(60001, machine.folder / "newaliases"):
        pytest.skip("other users cannot run this checkout")
    unwatched = machine.folder / "unwatched"
    prepare_folder(str(unwatched))
    assert (
        run_as(60001, "env", f"SMTPMESH_DROP={unwatched}", machine.folder / "sendmail", "-froot", "ann@demo.test") == 0
    )
    (file,) = unwatched.iterdir()
    for words in (["ls", unwatched], ["cat", file], ["rm", "-f", file], ["mv", file, f"{file}x"], ["tee", "-a", file]):
        assert run_as(60002, *words) != 0
    file.rename(machine.folder / "drop" / file.name)
    assert b"(smtpmesh sendmail, from userid 60001)" in machine.wait_for(b"Subject: mine").data


@pytest.mark.peer("php8.2")
def test_php(machine: Machine) -> None:
    script = r'mail("Ann <ann@demo.test>,", "by PHP", "a\n.\nb", "Cc: \r\nBcc: bob@demo.test", "-fweb@demo.test");'
    path = f"sendmail_path={machine.folder}/sendmail -t -i"
    subprocess.run([find_command("php8.2"), "-n", "-d", path, "-r", script], check=True, timeout=60)
    message = machine.wait_for(b"by PHP")
    assert (message.sender, message.recipients) == ("web@demo.test", ["ann@demo.test", "bob@demo.test"])
    assert (message.body, b"bob@" in message.data) == (b"a\r\n.\r\nb\r\n", False)


@AS_ROOT
@pytest.mark.peer("cron", "unshare")
def test_cron(machine: Machine) -> None:
    if not Path("/etc/cron.d").is_dir() or subprocess.run(["unshare", "--mount", "true"]).returncode:
        pytest.skip("needs a mount namespace and /etc/cron.d")
    (machine.folder / "etc" / "cron.d").mkdir(parents=True)
    (machine.folder / "cron").write_bytes(Path(find_command("cron")).read_bytes())
    (machine.folder / "cron").chmod(0o755)
    job = r"@reboot root printf 'half\rall\n.\nby cron\n'"
    (machine.folder / "etc" / "crontab").write_text(
        f"SMTPMESH_DROP={machine.folder}/drop\nMAILTO=root,ann@demo.test\n{job}\n"
    )
    with subprocess.Popen(["unshare", "--mount", "sh", "-ec", CRON, "sh", machine.folder]) as cron:
        try:
            wait_until(lambda: sum(len(each.recipients) for each in machine.keeper.named(b"by cron")) == 2, 30, "mail")
        finally:
            cron.kill()
    message = machine.keeper.named(b"by cron")[0]
    assert message.body == b"half\r\nall\r\n.\r\nby cron\r\n"
    assert f"From: root@{machine.relay.hostname} (Cron Daemon)".encode() in message.data
