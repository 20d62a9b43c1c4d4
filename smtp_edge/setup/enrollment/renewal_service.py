"""Keeps the certificate authority's service running for years, as `smtpmesh authority` and its systemd unit do.

`smtpmesh invite` needs the same port for a while, and renews certificates too. It asks for the port by holding a lock
on ca.key. Only those who can read the key can take that lock, and it ends with the process, even if that is killed.
"""

import asyncio
import contextlib
import fcntl
from collections.abc import AsyncIterator, Callable
from datetime import UTC, datetime
from pathlib import Path

from smtp_edge.config.values.endpoints import Endpoint
from smtp_edge.setup.enrollment.authority_service import AuthorityService, PortInUseError

POLL_S = 0.5
"""The time between two checks of the authority's files and of their lock."""
BORROW_TRIES_MAX = 10
"""How often an invitation tries a port that is in use, with a pause of `POLL_S` between the attempts."""


async def serve_renewals(
    folder: Path, listen: Endpoint, build: Callable[[], AuthorityService], on_listening: Callable[[Endpoint], None]
) -> None:
    """Serve until ca.key is taken out of `folder`. Raises AuthorityError, and what `build` raises.

    The service is built again when the authority is replaced, and every day, so that its own certificate never expires.
    """
    while stamp := _read_stamp(folder):
        if _is_port_wanted(folder):
            await asyncio.sleep(POLL_S)
            continue
        with contextlib.closing(build()) as service:
            listen = await service.start(listen)
            on_listening(listen)
            while stamp == _read_stamp(folder) and not _is_port_wanted(folder):  # noqa: ASYNC110  (files have no event)
                await asyncio.sleep(POLL_S)


@contextlib.asynccontextmanager
async def borrow_port(service: AuthorityService, folder: Path, listen: Endpoint) -> AsyncIterator[Endpoint]:
    """Start an invitation's service, and yield its address. Raises AuthorityError.

    If `serve_renewals` has the port, it gives the port up until the context ends.
    """
    with (folder / "ca.key").open("rb") as key:
        for tries_left in reversed(range(BORROW_TRIES_MAX)):
            try:
                address = await service.start(listen)
                break
            except PortInUseError:
                if not tries_left:
                    raise
                with contextlib.suppress(OSError):
                    fcntl.flock(key, fcntl.LOCK_SH | fcntl.LOCK_NB)
                await asyncio.sleep(POLL_S)
        yield address


def _is_port_wanted(folder: Path) -> bool:
    """Return True if `smtpmesh invite` holds the lock on ca.key, by which it asks for the port."""
    try:
        with (folder / "ca.key").open("rb") as key:
            fcntl.flock(key, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError as error:
        return isinstance(error, BlockingIOError)
    return False


def _read_stamp(folder: Path) -> tuple[object, ...]:
    """Return a value that changes with the authority's files and with the date. It is empty if a file is missing."""
    try:
        return datetime.now(UTC).date(), *((folder / name).stat().st_ctime_ns for name in ("ca.key", "ca.crt"))
    except FileNotFoundError:
        return ()
