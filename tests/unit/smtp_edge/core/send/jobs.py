"""Example messages for the SMTP client, and the target that sends them to a test server."""

from collections.abc import Callable

from router.decision import Hop
from smtp_edge.core.send.attempt import AttemptResult, DeliveryJob, DeliveryTarget
from smtp_edge.envelope import Envelope, MailData, Recipient
from tests.support.parts.clients import build_target
from tests.unit.smtp_edge.core.send.servers import SmtpServer

ANN, BOB = Recipient("ann@example.org"), Recipient("bob@example.org")
BODY = b"Subject: x\r\n\r\n..hello\r\n"
EIGHT_BIT = b"Subject: x\r\n\r\ngr\xfc\xdfe\r\n"
SIGNED_EIGHT_BIT = b"DKIM-Signature: v=1\r\n" + EIGHT_BIT
"""A conversion would break its signature, so it is converted only as a last resort."""
PREFIX = b"Received: by relay.test\r\n"
HOST = Hop.parse("host:sink")


def target(server: SmtpServer, **changes: object) -> DeliveryTarget:
    return build_target(**{"hop": HOST, "host": "127.0.0.1", "port": server.port, "tls": "none", **changes})


def job(*recipients: Recipient, body: bytes = BODY, sender: str = "sue@example.net", **changes: object) -> DeliveryJob:
    envelope = Envelope(sender, recipients or (ANN,), **changes)  # type: ignore[arg-type]
    header = body[: body.index(b"\r\n\r\n") + 4]
    return DeliveryJob("Q1", envelope, MailData(len(body), inline=body, header=header), PREFIX)


def codes(result: AttemptResult) -> list[int | None]:
    return [reply.code if reply else None for reply in result.replies]


def some(refused: str) -> Callable[[str], str]:
    return lambda line: refused if "bob" in line else "250 2.1.5 Ok"
