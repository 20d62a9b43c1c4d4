"""Keeps a new password of a sink or of the queue's database from the server that the running node still uses.

An operator who changes both the server and its password file has not reloaded yet. The file is then not read again.
"""

from collections.abc import Iterable, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

from smtp_edge.base.runtime.watched_files import Watched
from smtp_edge.config.files.logins import Account
from smtp_edge.config.own_classes import EVENTS_CLASS
from smtp_edge.config.settings import Settings
from smtp_edge.config.text_files import TextFileError


def guard_sink_passwords(files: Iterable[Watched[Any]], settings: Settings) -> None:
    """Tie those of the sinks' `files` that are a `password_file` to the sections that name them."""
    account = partial(Account, settings.sources, settings.sources.merge())
    accounts: dict[Path, list[Account]] = {}
    for number, sink in enumerate(settings.sink):
        if path := sink.with_.get("password_file"):
            owner = account("events") if sink.name == EVENTS_CLASS else account("sink", number)
            accounts.setdefault(Path(str(path)), []).append(owner)
    for watched in files:
        if owners := [owner for path in watched.paths for owner in accounts.get(path, ())]:
            _guard(watched, owners)


def guard_store_password(files: Iterable[Watched[Any]], settings: Settings) -> None:
    """Tie the store's `files` to `queue.store`."""
    for watched in files:
        _guard(watched, [Account(settings.sources, settings.sources.merge(), "queue")])


def _guard(watched: Watched[Any], accounts: Sequence[Account]) -> None:
    def check() -> None:
        for account in accounts:
            account.read_user(may_change=False)

    with suppress(TextFileError):  # the first call only records the account, and later ones report a fault
        check()
    watched.check_first = check
    watched.retry_s = 0  # the edit of the configuration may be undone at any time
