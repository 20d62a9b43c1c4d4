"""Builds the requests of Microsoft Graph (`sendMail` with MIME content), and reads the responses."""

import base64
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
    "ApplicationThrottled": Meaning.LIMIT,
    "AuthenticationError": Meaning.LOGIN_REFUSED,
    "ErrorAccountSuspend": Meaning.ACCOUNT,
    "ErrorExceededMessageLimit": Meaning.LIMIT,
    "ErrorInvalidRecipients": Meaning.RECIPIENT,
    "ErrorInvalidUser": Meaning.ACCOUNT,
    "ErrorMessageSizeExceeded": Meaning.TOO_LARGE,
    "ErrorMessageSubmissionBlocked": Meaning.ACCOUNT,
    "ErrorMimeContentInvalid": Meaning.UNSUITABLE,
    "ErrorMimeContentInvalidBase64String": Meaning.UNSUITABLE,
    "ErrorQuotaExceeded": Meaning.ACCOUNT,  # the mailbox is full
    "ErrorSendAsDenied": Meaning.SENDER,
    "MailboxNotEnabledForRESTAPI": Meaning.ACCOUNT,
}
ERRORS_WITH_503 = {
    "CommandConcurrencyLimitReached": Meaning.LIMIT,
    "ErrorServerBusy": Meaning.LIMIT,
    "UnknownError": Meaning.IN_DOUBT,
}
"""The errors that change the meaning of the status 503. With any other status, they add nothing to it."""


def build_request(host: SmartHostSettings, mail: Mail, credentials: Credentials, at: datetime) -> Request:  # noqa: ARG001
    """Build a request that sends a message from the mailbox `host.user` to the addresses in its header."""
    headers = {"authorization": f"Bearer {credentials.secret}", "content-type": "text/plain"}
    url = f"{host.url}/v1.0/users/{quote(host.user, safe='@')}/sendMail"
    return Request("POST", url, headers, base64.b64encode(mail.content))


def read_response(response: Response) -> Answer:
    """Read the response to `sendMail`. A success has the status 202 and no body."""
    if response.status == 202:
        return Answer(Meaning.ACCEPTED)
    error = response.find_text("error", "code")
    meaning = ERRORS.get(error) or (ERRORS_WITH_503.get(error) if response.status == 503 else None)
    return Answer(meaning or read_status(response.status), error, response.find_text("error", "message"))


API = Api(build_request, read_response, recipients_from_header=True)
