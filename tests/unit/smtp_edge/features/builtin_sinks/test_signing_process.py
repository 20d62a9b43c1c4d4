"""A real child process makes the signatures of the `dkim` sink, and mail stays signed whatever happens to it."""

import asyncio
import contextlib
import os
import signal
import sys

import pytest
from cryptography.hazmat.primitives.asymmetric import ed25519, rsa
from structlog.testing import capture_logs

from smtp_edge.base.runtime.programs import running
from smtp_edge.features.builtin_sinks.dkim import keys, signing_process
from smtp_edge.features.builtin_sinks.dkim.sink import DKIM
from smtp_edge.sinks.testing import ask
from tests.unit.smtp_edge.features.builtin_sinks.dkim_keys import verifies, write
from tests.waiting import LIMIT_S, until

pytestmark = pytest.mark.slow

KEY = rsa.generate_private_key(65537, 2048)


class Signer:
    """A sink, the children that were started for it, and the number of signatures that threads have made."""

    def __init__(self, folder):
        self.sink = DKIM("example.org", "mesh", str(write(folder, KEY)))
        self.children = []
        self.threaded = 0

    async def send(self, count, key=KEY):
        """Sign different messages at once and verify them. Return how many of them a thread has signed."""
        before = self.threaded
        mails = [b"From: sue@example.org\r\n\r\n%d\r\n" % number for number in range(count)]
        outcomes = await asyncio.gather(*(ask(self.sink, mail) for mail in mails))
        assert all(verifies(outcome.content, key) for outcome in outcomes)
        return self.threaded - before

    async def wait_for_child(self):
        async with asyncio.timeout(LIMIT_S):
            while await self.send(1):  # noqa: ASYNC110  (nothing announces it)
                await asyncio.sleep(0.05)
        return self.children[-1]


@pytest.fixture
async def signer(tmp_path, monkeypatch):
    made = Signer(tmp_path)
    sign_digest = keys.sign_digest

    def count(key, digest):
        made.threaded += 1
        return sign_digest(key, digest)

    @contextlib.asynccontextmanager
    async def record(command, **options):
        async with running(command, **options) as child:
            made.children.append(child)
            yield child

    monkeypatch.setattr(keys, "sign_digest", count)
    monkeypatch.setattr(signing_process, "running", record)
    monkeypatch.setattr(signing_process, "PATIENCE_S", LIMIT_S)
    monkeypatch.setattr(signing_process, "ANSWER_S", 2 * LIMIT_S)
    monkeypatch.setattr(signing_process, "PAUSE_S", 0.01)
    task = asyncio.create_task(signing_process.SIGNING_PROCESS.run())
    await asyncio.sleep(0)
    yield made
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    assert all(child.returncode is not None for child in made.children)


async def test_the_child_starts_at_the_first_signature_and_follows_a_changed_key(signer, tmp_path):
    assert not signer.children
    await signer.wait_for_child()
    assert await signer.send(20) == 0
    for bits in (1024, 1030):
        other = rsa.generate_private_key(65537, bits)
        write(tmp_path, other)
        await signer.sink.watched_files[0].read()
        assert await signer.send(3, other) == 0
    assert len(signer.children) == 1


@pytest.mark.parametrize("generate", [ed25519.Ed25519PrivateKey.generate, lambda: rsa.generate_private_key(3, 2056)])
async def test_other_keys_sign_in_threads(signer, tmp_path, generate):
    await signer.wait_for_child()
    other = generate()
    write(tmp_path, other)
    await signer.sink.watched_files[0].read()
    assert await signer.send(3, other) == 3


@pytest.mark.parametrize(
    ("number", "answer_s", "reason"),
    [(signal.SIGKILL, LIMIT_S, "it has ended"), (signal.SIGSTOP, 0.2, "no answer in time")],
)
async def test_mail_is_signed_while_a_failed_child_is_replaced(signer, monkeypatch, number, answer_s, reason):
    first = await signer.wait_for_child()
    os.kill(first.pid, number)
    with monkeypatch.context() as patch, capture_logs() as logs:
        patch.setattr(signing_process, "ANSWER_S", answer_s)
        assert await signer.send(20) > 0
        await until(lambda: logs)
    assert first.returncode is not None
    assert await signer.wait_for_child() is not first
    assert await signer.send(20) == 0
    assert logs[0]["event"] == "dkim.process_failed"
    assert logs[0]["reason"] == reason


@pytest.mark.parametrize("command", [("/nonexistent",), (sys.executable, "-c", "import time; time.sleep(600)")])
async def test_no_mail_waits_for_a_child_that_does_not_start(signer, monkeypatch, command):
    monkeypatch.setattr(signing_process, "COMMAND", command)
    assert await signer.send(3) == 3
    assert await signer.send(3) == 3


async def test_mail_passes_a_stalled_child_which_signs_again_when_it_is_back(signer, monkeypatch):
    child = await signer.wait_for_child()
    os.kill(child.pid, signal.SIGSTOP)
    with monkeypatch.context() as patch:
        patch.setattr(signing_process, "PATIENCE_S", 0.01)
        assert await signer.send(20) == 20
    assert await signer.send(3) == 3
    os.kill(child.pid, signal.SIGCONT)
    assert await signer.wait_for_child() is child


async def test_the_thread_that_hashes_a_long_body_also_signs(signer):
    await signer.wait_for_child()
    before = signer.threaded
    outcome = await ask(signer.sink, b"From: sue@example.org\r\n\r\n" + b"a line\r\n" * 5000)
    assert verifies(outcome.content, KEY)
    assert signer.threaded == before + 1


async def test_a_caller_that_gives_up_does_not_shift_the_answers_of_others(signer):
    child = await signer.wait_for_child()
    os.kill(child.pid, signal.SIGSTOP)
    impatient = asyncio.create_task(keys.SigningKey(KEY).sign(bytes(32)))
    await asyncio.sleep(0)
    impatient.cancel()
    os.kill(child.pid, signal.SIGCONT)
    assert await signer.send(3) == 0


async def test_the_child_outlives_the_signals_that_stop_or_reload_a_node(signer):
    child = await signer.wait_for_child()
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        os.kill(child.pid, number)
    assert await signer.send(3) == 0
