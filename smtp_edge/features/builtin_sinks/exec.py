"""The `exec` sink, which gives each message to a program that filters or delivers it.

The exit codes are those of sysexits.h. As with Postfix's pipe(8), output that begins with an enhanced status code
(`5.7.1 no spam`) takes precedence over a non-zero exit code. After a timeout, the program's process group is killed.

A filter has only a verdict to give, so it fails if it writes more than `OUTPUT_BYTES_MAX`, and its children end with
it. A delivery has effects, so neither applies there. Its input is a file, because with a pipe the program would take a
crash of the node for the end of the message. Its standard error is for the operator, except for a first line with a
status code.

Manual: docs/builtin-sinks.md.
"""

import asyncio
import contextlib
import math
import os
import re
import signal
import stat
import tempfile
from collections.abc import Mapping, Sequence
from typing import IO, Literal

from smtp_edge.base.monitoring.error_text import describe_error, tidy_error_text
from smtp_edge.base.runtime.programs import running
from smtp_edge.features.builtin_sinks.local_copy import build_local_copy
from smtp_edge.sinks.api import (
    Delivery,
    Message,
    OutsideServer,
    Recipient,
    Reject,
    Reply,
    Sink,
    TempFail,
    Verdict,
    offload,
)
from smtp_edge.sinks.message.fields import split_header

OUTPUT_BYTES_MAX = 64 * 1024
TEXT_MAX = 200
END_CHARACTERS_MAX = 350
"""How much of the end of a delivery's standard error is shown. A traceback names its cause there."""
KEPT_BYTES = 4096
"""How much is kept of each end of it. This is more than is shown, so that secrets are whole when they are masked."""
REFUSES = {65, 69, 77}
"""The exit codes that refuse a message: EX_DATAERR, EX_UNAVAILABLE and EX_NOPERM."""
TEMPFAIL = 75
"""The exit code EX_TEMPFAIL, which defers a message."""
BOUNCES = {
    os.EX_DATAERR: "5.6.0",
    os.EX_NOUSER: "5.1.1",
    os.EX_NOHOST: "5.1.2",
    os.EX_UNAVAILABLE: "5.3.0",
    os.EX_NOPERM: "5.7.0",
}
"""The exit codes that bounce a delivery. The others mean a fault of the program or the machine, which can be fixed."""
READ_EVERY_S = 0.02
"""How often the standard error of a delivery is read. With a shorter time, a flood of it would cost more CPU."""
DELIVERED = Reply(250, "delivered", "2.0.0")
BUSY = Reply(451, "all programs of processes_max are running", "4.3.0")
REFUSED = "the message was refused"
"""The text of a permanent refusal if the program gives none."""
LATER = "try again later"
"""The text of a temporary refusal if the program gives none."""
_STATUS = re.compile(r"([45]\.\d{1,3}\.\d{1,3})(?: +|$)(.*)")
PATH = "/usr/local/bin:/usr/bin:/bin"


class ExecError(Exception):
    """The program failed, or gave no verdict."""


class Exec(Sink):
    """A sink that lets an external program filter or deliver each message. Raises ValueError for invalid settings.

    Settings:
        command: The program's absolute path and its arguments.
        processes_max: Programs that run at the same time.
        mode: `filter` asks the program before a message is accepted. `deliver` gives it the mail of a route.
    """

    def __init__(
        self, command: Sequence[str], processes_max: int = 10, mode: Literal["filter", "deliver"] = "filter"
    ) -> None:
        if not command:
            raise ValueError('command must be a list of strings, such as ["/usr/local/bin/judge", "--strict"]')
        if not os.path.isabs(command[0]):
            raise ValueError(f"command must begin with an absolute path, not {command[0]!r}")
        if processes_max < 1:
            raise ValueError("processes_max must be at least 1")
        self._command = tuple(command)
        self._turns = asyncio.Semaphore(processes_max)
        self._program = OutsideServer(command[0], math.inf)
        """Has the time limit of a delivery, which the node sets just below the sink's `timeout`."""
        self.events = ("data",)
        if mode == "deliver":
            _refuse_world_writable(command[0])
            self.events = ("deliver",)
            self.outside_servers = (self._program,)

    async def start(self) -> None:
        """Check that the program is executable. Raises ExecError."""
        if not os.access(self._command[0], os.X_OK):
            raise ExecError(f"{self._command[0]} is not an executable program")

    async def data(self, message: Message) -> Verdict | None:
        """Run the program on the message, and return its verdict or add its headers. Raises ExecError or OSError."""
        async with self._turns:
            code, output = await self._run(message)
        text = output.decode("utf-8", "replace").partition("\n")[0].strip()[:TEXT_MAX]
        text = "".join(character for character in text if character.isprintable())
        verdict = _judge(code, text) if code else None
        if verdict is not None:
            return verdict
        if code:
            raise ExecError(f"{self._command[0]} ended with {code}: {text}")
        self._add_fields(message, output)
        return None

    def _add_fields(self, message: Message, output: bytes) -> None:
        """Add the header fields that the program has written. Raises ExecError if it has written anything else."""
        text = output.replace(b"\r\n", b"\n").replace(b"\n", b"\r\n")
        header = split_header(text)
        if text[header.length :].strip():
            raise ExecError(
                f"{self._command[0]} wrote something that is not a header field: {text[header.length :][:80]!r}"
            )
        for field in reversed(header.fields):
            message.add_header(field.name, field.value)

    async def _run(self, message: Message) -> tuple[int, bytes]:
        """Run the program with the message as its input, and return its exit code and output.

        Its children are killed.
        """
        pipe = asyncio.subprocess.PIPE
        environment = _environment(message)
        async with running(
            self._command,
            stdin=pipe,
            stdout=pipe,
            stderr=asyncio.subprocess.DEVNULL,
            env=environment,
            start_new_session=True,
        ) as process:
            assert process.stdin is not None
            assert process.stdout is not None
            feeding = asyncio.create_task(_feed(process.stdin, message))
            try:
                output = await _read(process.stdout)
                return await process.wait(), output
            finally:
                _kill_group(process)
                feeding.cancel()
                with contextlib.suppress(asyncio.CancelledError):
                    await feeding

    async def deliver(self, delivery: Delivery) -> Sequence[Reply]:
        """Run the program once for each recipient, side by side, so that each has a result of its own."""
        async with asyncio.TaskGroup() as group:
            runs = [group.create_task(self._deliver_to(delivery, one)) for one in delivery.envelope.recipients]
        return [run.result() for run in runs]

    async def _deliver_to(self, delivery: Delivery, recipient: Recipient) -> Reply:
        """Run the program, unless half of the time has passed before its turn, so that it might be killed halfway."""
        errors = bytearray()
        loop = asyncio.get_running_loop()
        start_by = loop.time() + self._program.timeout_s / 2
        try:
            async with asyncio.timeout(self._program.timeout_s), self._turns:
                if loop.time() > start_by:
                    return BUSY
                await offload(_refuse_world_writable, self._command[0])
                with tempfile.TemporaryFile(dir=self.node.data_dir) as copy:
                    await _write_copy(copy, delivery, recipient)
                    code = await _run_on_file(self._command, copy, _describe_delivery(delivery, recipient), errors)
        except TimeoutError:
            return _build_reply("4.3.0", "the program did not end in time", _read_errors(errors))
        except (OSError, ValueError) as error:
            return _build_reply("4.3.0", "the program cannot be run", describe_error(error))
        return _judge_delivery(code, _read_errors(errors))


def _kill_group(process: asyncio.subprocess.Process) -> None:
    with contextlib.suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)


# -- filtering ---------------------------------------------------------------------------------------------------------


def _judge(code: int, text: str) -> Verdict | None:
    """Translate a non-zero exit code and the first output line into a verdict. None means that the program failed."""
    match = _STATUS.fullmatch(text)
    if match is not None:
        status, text = match.groups()
        return TempFail(text or LATER, status=status) if status[0] == "4" else Reject(text or REFUSED, status=status)
    if code == TEMPFAIL:
        return TempFail(text or LATER)
    return Reject(text or REFUSED) if code in REFUSES else None


async def _feed(stdin: asyncio.StreamWriter, message: Message) -> None:
    with contextlib.suppress(ConnectionError):  # the program does not read to the end
        async for chunk in message.content():
            if stdin.is_closing():  # uvloop would raise RuntimeError
                break
            stdin.write(chunk)
            await stdin.drain()
    stdin.close()


async def _read(stdout: asyncio.StreamReader) -> bytes:
    output = b""
    while piece := await stdout.read(OUTPUT_BYTES_MAX):
        output += piece
        if len(output) > OUTPUT_BYTES_MAX:
            raise ExecError(f"it wrote more than {OUTPUT_BYTES_MAX} bytes")
    return output


def _environment(message: Message) -> dict[str, str]:
    client = message.client
    envelope = message.envelope
    return {
        "PATH": PATH,
        "SMTPMESH_SENDER": envelope.sender,
        "SMTPMESH_RECIPIENTS": "\n".join(recipient.address for recipient in envelope.recipients),
        "SMTPMESH_CLIENT": client.address,
        "SMTPMESH_HELO": client.helo,
        "SMTPMESH_USER": client.user,
        "SMTPMESH_LISTENER": client.listener,
        "SMTPMESH_SIZE": str(message.size_bytes),
    }


# -- delivering --------------------------------------------------------------------------------------------------------


def _refuse_world_writable(program: str) -> None:
    """Raise ValueError if any user can change the program, or replace it in its folder."""
    target = os.path.realpath(program)
    for path in filter(os.path.exists, (target, os.path.dirname(target), os.path.dirname(program))):
        mode = os.stat(path).st_mode
        is_sticky_folder = stat.S_ISDIR(mode) and mode & stat.S_ISVTX
        if mode & stat.S_IWOTH and not is_sticky_folder:
            raise ValueError(f"{path} is world-writable; run `chmod o-w` on it")


def _describe_delivery(delivery: Delivery, recipient: Recipient) -> dict[str, str]:
    """Return the environment of the program."""
    return {
        "PATH": PATH,
        "SMTPMESH_SENDER": delivery.envelope.sender,
        "SMTPMESH_RECIPIENTS": recipient.address,
        "SMTPMESH_ORIGINAL_RECIPIENT": delivery.original_of(recipient),
        "SMTPMESH_KEY": delivery.key_of(recipient),
        "SMTPMESH_SIZE": str(delivery.size_bytes),
    }


async def _write_copy(file: IO[bytes], delivery: Delivery, recipient: Recipient) -> None:
    """Write a recipient's copy, and rewind the file. Raises OSError or MailDataLost."""
    async with contextlib.aclosing(build_local_copy(delivery, recipient)) as pieces:
        async for piece in pieces:
            await offload(file.write, piece)
    await offload(file.flush)
    os.lseek(file.fileno(), 0, os.SEEK_SET)


async def _run_on_file(command: Sequence[str], file: IO[bytes], env: Mapping[str, str], errors: bytearray) -> int:
    """Run a program, add both ends of its standard error to `errors`, and return its exit code. Raises OSError.

    The pipe is not asyncio's, which would also wait for children that go on in the background.
    """
    reading, writing = os.pipe()
    os.set_blocking(reading, False)
    with os.fdopen(reading, "rb", 0) as pipe, os.fdopen(writing, "wb", 0) as stderr:
        async with running(
            command, stdin=file, stdout=asyncio.subprocess.DEVNULL, stderr=stderr, env=env, start_new_session=True
        ) as process:
            ended = asyncio.create_task(process.wait())
            try:
                while not ended.done():
                    await asyncio.wait([ended], timeout=READ_EVERY_S)
                    errors += pipe.read(OUTPUT_BYTES_MAX) or b""
                    del errors[KEPT_BYTES:-KEPT_BYTES]
                return ended.result()
            except asyncio.CancelledError:
                _kill_group(process)
                raise


def _read_errors(errors: bytearray) -> str:
    """Return a program's standard error without the secrets that can be recognised."""
    return tidy_error_text(errors.decode("utf-8", "replace")).strip()


def _make_line(text: str) -> str:
    return "".join(filter(str.isprintable, " ".join(text.split())))


def _judge_delivery(code: int, errors: str) -> Reply:
    """Translate an exit code, which is negative after a signal, and the standard error into a reply."""
    if code == 0:
        return DELIVERED
    if code < 0:
        return _build_reply("4.3.0", f"the program was killed by signal {-code}", errors)
    cause = f"the program ended with {code}"
    first, _, rest = errors.partition("\n")
    match = _STATUS.fullmatch(_make_line(first)[:TEXT_MAX])
    if match is None:
        return _build_reply(BOUNCES.get(code, "4.3.0"), cause, errors)
    status, text = match.groups()
    return _build_reply(status, f"{cause}: {text}" if text else cause, rest)


def _build_reply(status: str, text: str, errors: str) -> Reply:
    """Return a reply with `text` for the sender, and with the start and the end of `errors` for the operator."""
    detail = _make_line(errors)
    if len(detail) > TEXT_MAX + END_CHARACTERS_MAX:
        detail = f"{detail[:TEXT_MAX]} ... {detail[-END_CHARACTERS_MAX:]}"
    return Reply(550 if status[0] == "5" else 451, text, status, detail=detail)
