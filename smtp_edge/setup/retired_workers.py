"""Finds undelivered mail and second copies at worker processes that were removed by lowering `[node] workers`."""

from dataclasses import dataclass
from pathlib import Path

from smtp_edge.config.settings import Settings
from smtp_edge.config.worker_files import find_folders
from smtp_edge.config.workers import Worker
from smtp_edge.core.queue.folder.remote import count_local_mail, find_remote
from smtp_edge.features.copies.kept_queue import FOLDER, count_kept_messages
from smtp_edge.features.postgres.waiting_mail import count_remote_mail

QUEUE = "queue"
"""Name of the queue's folder in a data directory."""


@dataclass(frozen=True, slots=True)
class RetiredQueue:
    """The queue of a worker process that was removed from the configuration, with its number of messages."""

    worker: Worker
    folder: Path
    count: int
    """Number of undelivered messages, including the copies that the worker keeps for other nodes."""

    def __str__(self) -> str:
        what = f"{self.count} {'messages' if self.count > 1 else 'message'}"
        return f"{self.folder} holds {what} of worker {self.worker.number}, and workers = {self.worker.count}"


def find_stranded(settings: Settings) -> list[RetiredQueue]:
    """Return the removed workers that still hold mail, sorted by number. Changes nothing. Raises OSError."""
    count = settings.node.workers
    queues = [
        RetiredQueue(Worker(number, count), folder, count_left(folder))
        for number, folder in find_folders(settings.node.data_dir).items()
        if number > count
    ]
    return [item for item in queues if item.count]


def count_left(folder: Path) -> int:
    """Count the undelivered messages of the worker with this data folder, and its copies of other nodes' mail."""
    return count_mail(folder / QUEUE) + count_kept_messages(folder / FOLDER)


def count_mail(directory: Path) -> int:
    """Count the undelivered messages in a queue directory, or in the PostgreSQL database that it names.

    The queue is neither locked nor changed, and may be in use.
    """
    remote = find_remote(directory)
    return count_local_mail(directory) + (count_remote_mail(remote) if remote is not None else 0)
