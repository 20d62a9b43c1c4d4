"""The work of `send --list`: checks all lines of a list from `find --archive`, and then sends their messages."""

import contextlib
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path

import click

from gossip.limited_file import read_limited
from router.addresses import canonical_address
from smtp_edge.cli.shared.common import EXIT_NOT_DONE, EXIT_TRY_AGAIN, EXIT_UNREACHABLE, fail
from smtp_edge.cli.shared.tables import count_of
from smtp_edge.config.file_lookup import is_file
from smtp_edge.config.text_files import COMMENT_LINE, MESSAGE_BYTES_MAX, TextFileError, read_text
from smtp_edge.envelope import Origin
from smtp_edge.tools.archive_files import ArchivedEnvelope, split_file
from smtp_edge.tools.resend_journal import Journal, State, find_journal, open_journal
from smtp_edge.tools.resend_list import LineError, ListedMail, parse_line
from smtp_edge.tools.submit import NoFinalReplyError, SubmitError, TestMail
lazy from smtp_edge.tools.resend_routes import ResendRoutes

Submit = Callable[[str, Sequence[str], bytes, bool], TestMail]
"""Submits a message, given its sender, recipients, content and REQUIRETLS. Raises SubmitError."""

LIST_BYTES_MAX = 64 * 1024 * 1024
"""The largest list, which has some 500,000 messages."""
MISTAKES_MAX = 1000
"""The number of wrong lines after which the rest of a list is not checked."""
MISTAKES_SHOWN_MAX = 20
MISTAKE_CHARACTERS_MAX = 300
PROGRESS_S = 2.0
"""The time between two lines of progress."""
STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM)


@dataclass(slots=True)
class _Message:
    """An archived message with its recipients from all lines of the list."""

    file: Path
    line_number: int
    """The first line that names the file."""
    by_canonical: dict[str, str] = field(default_factory=dict)

    @property
    def recipients(self) -> list[str]:
        return list(self.by_canonical.values())


def send_list(path: Path, submit: Submit, routes: ResendRoutes) -> None:
    """Send what a list's journal does not have yet. Exit with another code than 0 unless all is sent then."""
    if not is_file(path):
        raise click.UsageError("--list needs a file and not a pipe, because what has been sent is noted beside it")
    messages = _read_messages(path, routes)
    journal_path = find_journal(path)
    try:
        with open_journal(journal_path) as journal:
            code = _send_all(messages, journal, submit)
            is_complete = _summarise(messages, journal)
    except BlockingIOError:
        fail(f"another command is sending {path}", EXIT_TRY_AGAIN)
    except OSError as error:
        fail(f"{error.filename or journal_path}: {error.strerror}", EXIT_NOT_DONE)
    if not is_complete:
        sys.exit(code or EXIT_NOT_DONE)


def _read_messages(path: Path, routes: ResendRoutes) -> list[_Message]:
    """Return the messages of a list, each once. If any line is wrong, name those lines and exit."""
    try:
        lines = read_text(path, COMMENT_LINE, LIST_BYTES_MAX).split("\n")
    except OSError as error:
        fail(f"{path}: {error.strerror}", EXIT_NOT_DONE)
    except TextFileError as error:
        fail(f"{path} {error}", EXIT_NOT_DONE)
    messages: dict[Path, _Message] = {}
    mistakes = []
    for number, line in enumerate(lines, 1):
        try:
            if listed := parse_line(line):
                _check_line(listed, routes)
                file = listed.file.resolve()
                message = messages.setdefault(file, _Message(file, number))
                message.by_canonical.update({canonical_address(to): to for to in listed.recipients})
        except LineError as error:
            mistakes.append(f"{path}, line {number}: {str(error)[:MISTAKE_CHARACTERS_MAX]}")
        if len(mistakes) == MISTAKES_MAX:
            break
    for text in mistakes[:MISTAKES_SHOWN_MAX]:
        _say(text)
    if mistakes:
        more = " or more" if len(mistakes) == MISTAKES_MAX else ""
        fail(f"nothing was sent, because of {count_of(len(mistakes), 'wrong line')}{more}", EXIT_NOT_DONE)
    return list(messages.values())


def _check_line(listed: ListedMail, routes: ResendRoutes) -> None:
    """Raise LineError unless a line's file was for all of the line's recipients, and can be sent by its route."""
    envelope, origin, content = _read_archived(listed.file)
    if foreign := listed.list_foreign(envelope.recipients):
        raise LineError(f"this message was not for {', '.join(foreign)}")
    if origin is None:
        return
    if difference := routes.find_difference(origin, envelope.sender, listed.recipients, content, is_expanded=True):
        raise LineError(difference)


def _read_archived(file: Path) -> tuple[ArchivedEnvelope, Origin | None, bytes]:
    """Return the envelope, the origin and the message of a file. Raises LineError."""
    try:
        envelope, origin, content = split_file(read_limited(file, MESSAGE_BYTES_MAX))
    except OSError as error:
        raise LineError(f"{file}: {error.strerror}") from None
    if envelope is None or not content:
        raise LineError(f"{file} is not a file of the `archive` sink")
    return envelope, origin, content


def _send_all(messages: Sequence[_Message], journal: Journal, submit: Submit) -> int:
    """Send messages until all have been tried, the server fails or a signal arrives. Return the exit code for that."""
    unsent = _select(State.UNSENT, messages, journal)
    if len(unsent) < len(messages):
        _say(f"skipping {count_of(len(messages) - len(unsent), 'message')} of an earlier run")
    codes = set()
    shown_at = time.monotonic()
    with _catch_signals() as stopped:
        for count, message in enumerate(unsent):
            if stopped.is_set():
                return EXIT_TRY_AGAIN
            if time.monotonic() - shown_at >= PROGRESS_S:
                shown_at = time.monotonic()
                _say(f"{count} of {len(unsent)} messages are done")
            try:
                codes.add(_send_one(message, journal, submit))
            except (LineError, SubmitError) as error:
                _say(f"line {message.line_number}: {error}")
                return EXIT_UNREACHABLE if isinstance(error, SubmitError) else EXIT_NOT_DONE
    if max(codes, default=0) >= 500:
        return EXIT_NOT_DONE
    return EXIT_TRY_AGAIN if max(codes, default=0) >= 400 else 0


def _send_one(message: _Message, journal: Journal, submit: Submit) -> int:
    """Send a message to the recipients that lack it, and return the worst reply code. Raises LineError, SubmitError."""
    recipients = journal.select(State.UNSENT, message.file, message.recipients)
    envelope, origin, content = _read_archived(message.file)
    journal.record(State.UNKNOWN, message.file, recipients)
    try:
        done = submit(envelope.sender, recipients, content, origin is not None and origin.requiretls)
    except NoFinalReplyError:
        raise
    except SubmitError:
        journal.record(State.UNSENT, message.file, recipients)
        raise
    accepted = done.list_accepted(recipients)
    journal.record(State.SENT, message.file, accepted)
    journal.record(State.UNSENT, message.file, journal.select(State.UNKNOWN, message.file, recipients))
    for step, code, text in done.replies:
        if code >= 400:
            _say(f"line {message.line_number}: {step}: {code} {text}")
    return done.code


def _summarise(messages: Sequence[_Message], journal: Journal) -> bool:
    """Print how much of a list has been sent in all runs, and return True if that is all of it."""
    unsent = _select(State.UNSENT, messages, journal)
    unknown = _select(State.UNKNOWN, messages, journal)
    for message in unknown:
        doubtful = ListedMail(message.file, tuple(journal.select(State.UNKNOWN, message.file, message.recipients)))
        _say(
            f"line {message.line_number} was cut off, and is not repeated because the server may have accepted it. "
            f"If `smtpmesh find` does not show a new copy, run: smtpmesh send --envelope --file {doubtful}"
        )
    sent_count = len(messages) - len({message.file for message in (*unsent, *unknown)})
    advice = "; the same command sends the rest" if unsent else ""
    click.echo(f"sent {sent_count} of {count_of(len(messages), 'message')}{advice}")
    return sent_count == len(messages)


def _select(state: State, messages: Sequence[_Message], journal: Journal) -> list[_Message]:
    """Return the messages that have a recipient in a state."""
    return [message for message in messages if journal.select(state, message.file, message.recipients)]


@contextlib.contextmanager
def _catch_signals() -> Iterator[threading.Event]:
    """Let a signal only set an event, so that the current message is completed. A second one ends the process."""
    stopped = threading.Event()

    def stop(number: int, _frame: object) -> None:
        stopped.set()
        signal.signal(number, signal.SIG_DFL)

    before = {number: signal.signal(number, stop) for number in STOP_SIGNALS}
    try:
        yield stopped
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)


def _say(text: str) -> None:
    click.echo(f"smtpmesh: {text}", err=True)
