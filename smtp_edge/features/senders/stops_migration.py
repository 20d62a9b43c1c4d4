"""Moves the stops of `stopped-senders.json` into the book of orders. Releases up to 0.13.0 have written that file."""

import asyncio
import contextlib
from pathlib import Path

import msgspec
import structlog

from smtp_edge.base.monitoring.causes import Cause
from smtp_edge.base.monitoring.problems import Problems
from smtp_edge.control.orders.book import OrderBook
from smtp_edge.features.senders.stops import Stop, encode_stop

log = structlog.get_logger()

FILE = "stopped-senders.json"
SHOWN_S = 3600.0
"""For how long `health` names a file that cannot be read."""


async def import_stops(folder: Path, book: OrderBook, problems: Problems) -> None:
    """Merge the file's orders into the book, and delete the file once the journal has them."""
    path = folder / FILE
    try:
        orders = msgspec.json.decode(path.read_bytes(), type=list[Stop])
    except FileNotFoundError:
        return
    except (OSError, ValueError, msgspec.DecodeError) as error:
        # Event sender.stops_not_read: The file in which an earlier release has kept the stopped senders cannot be read.
        log.error("sender.stops_not_read", path=str(path), reason=str(error))
        text = f"{path} cannot be read: check the stops with `smtpmesh sender list`, and delete the file"
        problems.show(Cause.STATE_FILE, FILE, text, lasts_s=SHOWN_S)
        return
    book.merge(map(encode_stop, orders))
    if await book.save_journal():
        with contextlib.suppress(OSError):  # it is read again at the next start, which changes nothing
            await asyncio.to_thread(path.unlink)
