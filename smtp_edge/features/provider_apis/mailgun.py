"""Builds the requests of Mailgun's API (`messages.mime`), and reads the responses."""

import base64
import hashlib
from datetime import datetime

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

THROTTLED = 420
"""The status that Mailgun uses, besides 429, when a domain has exceeded a limit."""
TEXTS = {
    "large batches|recipients per request|too many recipients": Meaning.TOO_MANY_RECIPIENTS,
    "not allowed to send|domain not found|sandbox subdomains": Meaning.ACCOUNT,
    "^'?to'? parameter is not a valid address": Meaning.RECIPIENT,
    "^'?(from|cc)'? parameter is": Meaning.UNSUITABLE,
    "^(invalid )?'?(o:)?(deliverytime|deliver-within|time-zone-localize)": Meaning.UNSUITABLE,
}
OPTIONS = {
    "X-Mailgun-Require-TLS": "o:require-tls",
    "X-Mailgun-Skip-Verification": "o:skip-verification",
    "X-Mailgun-Drop-Message": "o:testmode",
    "X-Mailgun-Deliver-By": "o:deliverytime",
    "X-Mailgun-Deliver-Within": "o:deliver-within",
    "X-Mailgun-Delivery-Time-Optimize-Period": "o:deliverytime-optimize-period",
    "X-Mailgun-Time-Zone-Localize": "o:time-zone-localize",
}
"""The parameters for the header fields that restrict a delivery. Mailgun documents those fields only for SMTP."""


def build_request(host: SmartHostSettings, mail: Mail, credentials: Credentials, at: datetime) -> Request:  # noqa: ARG001
    """Build a request with a form (RFC 7578) that has a field `to` for each recipient, and the message as a file."""
    boundary = hashlib.sha256(mail.content).hexdigest()  # no sender can put this into the message to add a field
    start = f"--{boundary}\r\nContent-Disposition: form-data; name="
    values = [("to", address) for address in mail.recipients]
    values += [(option, value) for name, option in OPTIONS.items() if (value := mail.find_field(name))]
    fields = "".join(f'{start}"{name}"\r\n\r\n{value}\r\n' for name, value in values)
    head = f'{fields}{start}"message"; filename="message"\r\n\r\n'
    tail = f"\r\n--{boundary}--\r\n"
    headers = {
        "authorization": "Basic " + base64.b64encode(f"api:{credentials.secret}".encode()).decode(),
        "content-type": f"multipart/form-data; boundary={boundary}",
    }
    body = b"".join([head.encode(), mail.content, tail.encode()])
    return Request("POST", f"{host.url}/v3/{host.domain}/messages.mime", headers, body)


def read_response(response: Response) -> Answer:
    """Read the response to a request that sends a message. Mailgun's errors have a text, but no name."""
    if response.status == 200 and (message_id := response.find_text("id").strip("<>")):
        return Answer(Meaning.ACCEPTED, message_id=message_id)
    meaning = Meaning.LIMIT if response.status == THROTTLED else read_status(response.status)
    return Answer(meaning, text=response.find_text("message"))


API = Api(build_request, read_response, recipients_from_header=False, texts=TEXTS)
