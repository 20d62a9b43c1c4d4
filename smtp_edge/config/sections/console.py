"""The section [console], which only `smtpmesh web --service` uses."""

import os
import re
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Annotated

from smtp_edge.config.values.endpoints import Endpoint
from smtp_edge.config.values.problem import Problem
from smtp_edge.config.values.section import Section

_URL = re.compile(
    r"https?://(?:[a-z0-9._-]+|\[[0-9a-f:]+\])(?::\d{1,5})?(?:/[\w~-][\w.~-]*)*/?", re.ASCII | re.IGNORECASE
)


def _check_url(text: str) -> str:
    if text and not _URL.fullmatch(text):
        raise ValueError(f"{text!r} is not an address such as https://mail.example.org/console/")
    return text


def _check_listen(text: str) -> str:
    if Endpoint.parse(text).address is None:
        raise ValueError(f"{text!r} is not an IP address with a port, such as 127.0.0.1:8025")
    return text


class ConsoleSettings(Section):
    """[console]: the console as a service behind a reverse proxy (docs/console.md). Restart it after a change."""

    url: Annotated[str, _check_url] = ""
    """The address that people open, as "https://mail.example.org/console/". Requests for other hosts are refused."""
    listen: Annotated[str, _check_listen] = "127.0.0.1:8025"
    """The address for the proxy. It has no TLS, so let only the proxy reach it."""
    users_file: Path | None = None
    """The `user:hash` lines of those who may log in. It must not be a file with logins for mail.

    Example: "console-users"
    """
    operators: tuple[str, ...] = ()
    """The users who may change things. All others may only read."""
    mail_readers: tuple[str, ...] = ()
    """Those of the `operators` who may also read the content of waiting mail."""


def find_problems(console: ConsoleSettings, mail_users: Iterable[Path | None]) -> Iterator[Problem]:
    """Yield the mistakes across keys. `mail_users` are the files with the logins of mail clients."""
    if console.users_file is None:
        if console.url:
            yield Problem("console.users_file", "is required with url, because nobody gets in without a login")
    elif os.path.realpath(console.users_file) in {os.path.realpath(path) for path in mail_users if path}:
        yield Problem("console.users_file", "also has the logins for mail, which must not open the console")
