"""Serves the mail that the stand-ins have got to the console's view Mail, as `GET inbox`."""

import asyncio
from dataclasses import asdict
from typing import Any

from aiohttp import web

from smtp_edge.base.smtp.headers.subject import find_subject
from smtp_edge.envelope import HEADER_KEPT_MAX
from smtp_edge.sinks.message.preview import build_preview
from smtp_edge.testing import Mail, SmtpCluster
from smtp_edge.tools.sandbox.descriptions import describe_arrival
from smtp_edge.tools.web.server import HEADERS

LISTED_MAX = 200


async def answer_inbox(cluster: SmtpCluster, request: web.Request) -> web.Response:
    """Return the newest messages, or with `number` the preview of that one. The first message has the number 1."""
    arrived = {str(number): mail for number, mail in enumerate(cluster.mail, 1)}
    number = request.query.get("number")
    body: dict[str, Any]
    if number is None:
        newest = reversed(list(arrived.items())[-LISTED_MAX:])
        body = {"result": {"mail": [_describe_row(*item) for item in newest], "total": len(arrived)}}
    elif number in arrived:
        preview = await asyncio.to_thread(build_preview, [arrived[number].data])
        body = {"result": describe_arrival(arrived[number]) | {"preview": asdict(preview)}}
    else:
        body = {"error": "there is no such message; a reset forgets all mail"}
    return web.json_response(body, headers=HEADERS)


def _describe_row(number: str, mail: Mail) -> dict[str, Any]:
    header, _, _ = mail.data[:HEADER_KEPT_MAX].partition(b"\r\n\r\n")
    return describe_arrival(mail) | {"number": number, "subject": find_subject(header)}
