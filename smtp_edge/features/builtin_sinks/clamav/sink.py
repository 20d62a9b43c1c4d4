"""The `clamav` sink, which scans messages for viruses with clamd and adds a header with the result.

A message is marked as clean only if clamd has read all of it. If clamd is down, hangs or gives an unknown answer, the
sink's `on_failure` setting decides what happens to the message.

Manual: docs/builtin-sinks.md.
"""

import asyncio
import math
from typing import Literal

import structlog

from smtp_edge.base.smtp.mime.mime_parameters import parse_media_type
from smtp_edge.features.builtin_sinks.clamav.clamd import ClamdError, Scan, parse_address, reports_limits, scan
from smtp_edge.sinks.api import Discard, Message, OutsideServer, Quarantine, Reject, Sink, TempFail, Verdict
from smtp_edge.sinks.message.fields import make_field

log = structlog.get_logger()

STREAM_BYTES_MAX = 100 * 1024 * 1024
"""The default size limit for scanning, which is the StreamMaxLength that the manual asks for."""
CHECK_S = 3.0
"""The timeout of the test scan that shows whether clamd reports content that it could not scan completely."""
_OPAQUE = ("multipart/encrypted", "application/pgp-encrypted")
_PKCS7 = ("application/pkcs7-mime", "application/x-pkcs7-mime")


class ClamAV(Sink):
    """A sink that scans messages for viruses with clamd. Raises ValueError for invalid settings.

    Settings:
        address: Where clamd listens: `unix:/PATH` or `HOST:PORT`.
        infected: What happens to a message with malware.
        unscanned: What happens to a message that was not scanned completely.
        header: The header field; it is removed from incoming mail.
        stream_bytes_max: `StreamMaxLength` of clamd; larger messages are not sent to it.
    """

    def __init__(
        self,
        address: str,
        infected: Literal["reject", "quarantine", "discard"] = "reject",
        unscanned: Literal["accept", "tempfail", "reject", "quarantine"] = "accept",
        header: str = "X-Virus-Status",
        stream_bytes_max: int = STREAM_BYTES_MAX,
    ) -> None:
        make_field(header, "Clean")
        self._address = parse_address(address)
        self._server = OutsideServer(f"clamd at {address}", math.inf, probe=self._probe, errors=(ClamdError,))
        self.outside_servers = (self._server,)
        self.always_needs_server = True
        self._infected = infected
        self._unscanned = unscanned
        self.quarantines = "quarantine" in (infected, unscanned)
        self._header = header
        self._stream_bytes_max = stream_bytes_max
        self.owns = (header,)
        self._check: asyncio.Task[None] | None = None
        """The task that checks clamd's settings. It starts after the first scan, as clamd may start after the node."""

    async def stop(self) -> None:
        """Cancel the background task that checks clamd's configuration."""
        if self._check is not None:
            await asyncio.wait({self._check}, timeout=CHECK_S)
            self._check.cancel()

    async def _probe(self) -> bool:
        return await reports_limits(await self._server.connect(self._address))

    async def _check_settings(self) -> None:
        """Log a warning if clamd is set to call a message clean when it is too large or too nested to scan."""
        try:
            async with asyncio.timeout(CHECK_S):
                reported = await self._probe()
        except ClamdError, OSError:
            self._check = None
            return
        if not reported:
            # Event clamav.limits_not_reported: clamd calls messages clean that are too large or too deeply nested to
            #   scan.
            log.warning("clamav.limits_not_reported", advice="set AlertExceedsMax yes in clamd.conf")

    async def data(self, message: Message) -> Verdict | None:
        """Scan the message, and return the configured verdict if it is infected or unscanned. Raises ServerOut."""
        result = await self._scan(message)
        if result.malware:
            client = message.client.address
            sender = message.envelope.sender
            # Event clamav.malware: clamd has found malware in a message.
            log.warning("clamav.malware", name=result.malware, sender=sender, client=client)
            return self._judge_infected(result.malware)
        message.add_header(self._header, f"Not scanned; {result.unscanned}" if result.unscanned else "Clean")
        return self._judge_unscanned(result.unscanned) if result.unscanned else None

    async def _scan(self, message: Message) -> Scan:
        """Have clamd scan a message. One that is too large or encrypted counts as not scanned. Raises ServerOut."""
        if message.size_bytes > self._stream_bytes_max:
            return Scan(unscanned=f"larger than {self._stream_bytes_max} bytes")
        async with self._server.call():
            result = await scan(await self._server.connect(self._address), message.content())
        if self._check is None:
            self._check = asyncio.create_task(self._check_settings())
        if not result.malware and not result.unscanned and is_encrypted(message.headers.get("content-type")):
            return Scan(unscanned="encrypted")
        return result

    def _judge_infected(self, name: str) -> Verdict:
        if self._infected == "discard":
            return Discard()
        if self._infected == "quarantine":
            return Quarantine(f"malware: {name}")
        return Reject(f"the message contains malware: {name}", 550, "5.7.1")

    def _judge_unscanned(self, why: str) -> Verdict | None:
        match self._unscanned:
            case "tempfail":
                return TempFail("the message could not be scanned", 451, "4.7.1")
            case "reject":
                return Reject("messages that cannot be scanned are not accepted", 550, "5.7.1")
            case "quarantine":
                return Quarantine(f"not scanned: {why}")
            case _:
                return None


def is_encrypted(content_type: str) -> bool:
    """Return True if the Content-Type says that the whole message is encrypted with PGP/MIME or S/MIME."""
    media_type = parse_media_type(content_type)
    if media_type.kind in _PKCS7:
        return media_type.get("smime-type").lower() not in ("signed-data", "certs-only")
    return media_type.kind in _OPAQUE
