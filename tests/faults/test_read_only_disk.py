"""The file system itself gives up: ext4 meets an error and turns read-only under a relay that has mail.

A disk image is mounted by a loop device, and the kernel is told to find an error in it (`trigger_fs_error`). For root.
"""

import contextlib
import os
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.closed_port import closed_port
from tests.faults.fork_server import ForkServer
from tests.faults.trial import Trial, find_consequences, submit_until_accepted
from tests.faults.world import MESSAGES, Process, SmartHost, submit

IMAGE_BYTES = 64 * 1024 * 1024
INLINE, SPOOLED, REFUSED, LATER = MESSAGES


class Disk:
    """An image, and where it is mounted."""

    def __init__(self, image: Path, path: Path) -> None:
        self._image, self.path = image, path

    def make(self) -> None:
        """Empty, and mounted."""
        self._image.write_bytes(b"")
        os.truncate(self._image, IMAGE_BYTES)
        self.path.mkdir()
        run("mkfs.ext4", "-q", str(self._image))
        self.mount()

    def mount(self) -> None:
        """As after a boot."""
        run("mount", "-o", "loop,errors=remount-ro", str(self._image), str(self.path))

    def fail(self) -> None:
        """The kernel finds an error in it, and writes nothing more."""
        device = Path(run("findmnt", "-no", "SOURCE", str(self.path)).strip()).name
        assert device.startswith("loop")
        Path(f"/sys/fs/ext4/{device}/trigger_fs_error").write_text("a test")

    def mend(self) -> None:
        """Unmount the image, and check and mount a copy of it.

        A mount namespace that another test has made meanwhile keeps the failed file system alive, and the kernel would
        give the same image that one again.
        """
        run("umount", str(self.path))
        self._image = self._image.copy(self._image.with_suffix(".mended"))
        subprocess.run(["e2fsck", "-p", str(self._image)], capture_output=True, check=False)  # 1: it was mended
        self.mount()

    def remove(self) -> None:
        """Whatever is left of it."""
        subprocess.run(["umount", "-l", str(self.path)], capture_output=True, check=False)


def run(*words: str) -> str:
    return subprocess.run(words, capture_output=True, text=True, check=True).stdout


@pytest.fixture
def disk(tmp_path: Path) -> Iterator[Disk]:
    disk = Disk(tmp_path / "image", tmp_path / "disk")
    try:
        disk.make()
    except OSError, subprocess.CalledProcessError:
        pytest.skip("needs the right to mount a disk image")
    try:
        yield disk
    finally:
        with contextlib.suppress(OSError):
            disk.remove()


async def test_a_file_system_that_turns_read_only_costs_4yz_answers_and_no_mail(
    fork_server: ForkServer, tmp_path: Path, disk: Disk
) -> None:
    trial, errors = Trial(None), tmp_path / "errors"
    host = SmartHost()
    relay = await Process.start(fork_server, disk.path / "queue", closed_port(), names="a", errors=errors)
    try:
        for message in (INLINE, SPOOLED):
            trial.replies[message.name] = await submit(relay.port, message)
            assert trial.replies[message.name].startswith("250")
        disk.fail()
        for message in (REFUSED, LATER):
            await submit_until_accepted(relay, message, trial.replies, trial.refusals, tries_max=2)
        assert {refusal[:1] for refusal in trial.refusals} == {"4"}
        assert len(trial.refusals) == 4
        assert relay.alive
        assert await relay.ask("stop") == "stopped"
        assert await relay.wait() == 0
    finally:
        relay.kill()
    disk.mend()
    await host.start()
    try:
        await find_consequences(fork_server, disk.path, host, trial)
    finally:
        host.close()
    assert trial.faults == []
    assert trial.doubled == []
    assert trial.disk.states["inline"] | trial.disk.states["spooled"] <= {"queued", "claimed", "deferred"}
    assert {message.name: host.taken[message.name] for message in MESSAGES} == {message.name: 1 for message in MESSAGES}
