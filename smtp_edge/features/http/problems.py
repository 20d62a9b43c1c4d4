"""Defines the refusals of HTTP requests (RFC 9457), and translates SMTP replies into them."""

import json
from collections.abc import Sequence
from http import HTTPStatus

from smtp_edge.reply import Reply

MEDIA_TYPE = "application/problem+json"
RETRY_AFTER_S = {HTTPStatus.CONFLICT: 1, HTTPStatus.SERVICE_UNAVAILABLE: 30}
SYNTAX_CODES = (500, 501, 555)
LOGIN_CODES = (530, 535)
TOO_LARGE_STATUS = "5.3.4"
TOO_MANY_RECIPIENTS_STATUS = "5.5.3"


class Problem(Exception):
    """Raised to refuse a request. `refused` has the recipients that are the cause, each with its SMTP reply."""

    def __init__(self, status: int, detail: str, refused: Sequence[tuple[str, Reply]] = ()) -> None:
        super().__init__(detail)
        self.status = HTTPStatus(status)
        self.detail = detail
        self.refused = refused
        self.headers = {"Content-Type": MEDIA_TYPE}
        if self.status in RETRY_AFTER_S:
            self.headers["Retry-After"] = str(RETRY_AFTER_S[self.status])
        if self.status is HTTPStatus.UNAUTHORIZED:
            self.headers["WWW-Authenticate"] = 'Basic realm="smtpmesh", charset="UTF-8"'

    def encode(self) -> bytes:
        """Return the body of the response."""
        document: dict[str, object] = {"title": self.status.phrase, "status": self.status, "detail": self.detail}
        if self.refused:
            document["refused"] = [{"recipient": address, "reply": reply.line} for address, reply in self.refused]
        return json.dumps(document).encode() + b"\n"


def choose_status(reply: Reply) -> int:
    """Return the HTTP status for a negative SMTP reply."""
    if reply.transient:
        return 503
    if reply.status == TOO_LARGE_STATUS:
        return 413
    if reply.status == TOO_MANY_RECIPIENTS_STATUS:
        return 422
    if reply.code in LOGIN_CODES:
        return 401
    return 400 if reply.code in SYNTAX_CODES else 403
