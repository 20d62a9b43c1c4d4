"""Builds the requests of the Gmail API (`users.messages.send` as a simple upload), and reads the responses."""

from datetime import datetime
from urllib.parse import quote

from smtp_edge.config.settings import SmartHostSettings
from smtp_edge.features.provider_apis.provider import (
    Answer,
    Api,
    Credentials,
    Mail,
    Meaning,
    Request,
    Response,
    read_status,
)

ERRORS = {
    "backendError": Meaning.IN_DOUBT,  # also with the status 503
    "dailyLimitExceeded": Meaning.LIMIT,
    "failedPrecondition": Meaning.ACCOUNT,  # the user has no mailbox, or Gmail has a passing fault
    "rateLimitExceeded": Meaning.LIMIT,
    "userRateLimitExceeded": Meaning.LIMIT,
}
TEXTS = {"^invalid (to|cc|bcc) header": Meaning.RECIPIENT, "^invalid from header": Meaning.UNSUITABLE}


def build_request(host: SmartHostSettings, mail: Mail, credentials: Credentials, at: datetime) -> Request:  # noqa: ARG001
    """Build a request that sends a message from the mailbox `host.user` to the addresses in its header."""
    headers = {"authorization": f"Bearer {credentials.secret}", "content-type": "message/rfc822"}
    url = f"{host.url}/upload/gmail/v1/users/{quote(host.user, safe='')}/messages/send?alt=json&uploadType=media"
    return Request("POST", url, headers, mail.content)


def read_response(response: Response) -> Answer:
    """Read the response to `users.messages.send`."""
    if response.status == 200 and (message_id := response.find_text("id")):
        return Answer(Meaning.ACCEPTED, message_id=message_id)
    error = response.find_text("error", "errors", 0, "reason")
    text = response.find_text("error", "message")
    return Answer(ERRORS.get(error) or read_status(response.status), error, text)


API = Api(build_request, read_response, recipients_from_header=True, texts=TEXTS)
