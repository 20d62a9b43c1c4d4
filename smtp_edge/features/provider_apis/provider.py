"""Defines what the module of a provider's HTTP API has to offer, and the values that it takes and returns."""

import enum
import json
import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime

from router.limits.limit import Limit
from smtp_edge.config.settings import SmartHostSettings


@dataclass(frozen=True, slots=True)
class Credentials:
    """What proves to a provider who is sending."""

    secret: str = field(repr=False)
    """An API key, an OAuth access token, or the secret access key of AWS."""
    key_id: str = ""
    session_token: str = field(default="", repr=False)
    """The token that comes with temporary keys of AWS."""


@dataclass(frozen=True, slots=True)
class Mail:
    """A message with the envelope of one request. `content` is not dot-stuffed."""

    sender: str
    recipients: Sequence[str]
    content: bytes

    def find_field(self, name: str) -> str:
        """Return the unfolded value of the first header field with this name, or an empty string."""
        header = b"\r\n" + self.content[: (self.content.find(b"\r\n\r\n") + 1) or None]
        found = re.search(rb"\n%b[ \t]*:(.*(?:\n[ \t].*)*)" % name.encode(), header, re.IGNORECASE)
        return " ".join(found[1].decode("utf-8", "replace").split()) if found else ""


@dataclass(frozen=True, slots=True)
class Request:
    """An HTTP request. `url` is already percent-encoded."""

    method: str
    url: str
    headers: Mapping[str, str] = field(default_factory=dict, repr=False)
    body: bytes = field(default=b"", repr=False)


@dataclass(frozen=True, slots=True)
class Response:
    """An HTTP response. The names in `headers` are in lower case."""

    status: int
    headers: Mapping[str, str] = field(default_factory=dict)
    body: bytes = b""

    def find(self, *path: str | int) -> object:
        """Return the value at a path of keys and indexes in the JSON body, or None if there is no such value."""
        try:
            value = json.loads(self.body)
            for step in path:
                value = value[step]
        except ValueError, LookupError, TypeError, RecursionError:
            return None
        return value

    def find_text(self, *path: str | int) -> str:
        """Return the string at a path of keys and indexes in the JSON body, or an empty string."""
        value = self.find(*path)
        return value if isinstance(value, str) else ""


class Meaning(enum.Enum):
    """What a provider's response says about the message."""

    ACCEPTED = enum.auto()
    IN_DOUBT = enum.auto()
    """The provider has failed in a way that leaves open whether it sends the message."""
    UNAVAILABLE = enum.auto()
    """The service is out of order, and has not taken the message."""
    LOGIN_REFUSED = enum.auto()
    LIMIT = enum.auto()
    """A rate or a quota is exceeded."""
    ACCOUNT = enum.auto()
    """The account may not send any mail, or the domain or mailbox that sends does not exist."""
    SENDER = enum.auto()
    """The account may not send mail from this address."""
    SETUP = enum.auto()
    """The account lacks something that this message needs. Other mail may be accepted, and this message later."""
    RECIPIENT = enum.auto()
    """At least one of the recipients is not acceptable."""
    MALFORMED_ADDRESS = enum.auto()
    """The provider cannot parse an address, and does not say whether it is a recipient or stands in the header."""
    TOO_MANY_RECIPIENTS = enum.auto()
    TOO_LARGE = enum.auto()
    UNSUITABLE = enum.auto()
    """The provider cannot parse the message or does not allow its form, although another exit may take it."""
    UNCLEAR = enum.auto()
    """The message is refused, and only the words of the response can tell why."""


@dataclass(frozen=True, slots=True)
class Answer:
    """A provider's response in the terms that all providers share."""

    meaning: Meaning
    error: str = ""
    """The provider's name for the error, such as `MessageRejected`."""
    text: str = ""
    message_id: str = ""
    """The id that the provider has given to an accepted message. Graph gives none."""


@dataclass(frozen=True, slots=True)
class AccountApi:
    """The request with which a provider reports the state of an account. It also serves as the probe."""

    build_request: Callable[[SmartHostSettings, Credentials, datetime], Request]
    """Builds the request for the given time."""
    read_limits: Callable[[Response], Sequence[Limit]]
    """Returns the rates and quotas in the response, if it has any."""
    find_fault: Callable[[Response], str]
    """Returns why the account may not send, or an empty string."""


@dataclass(frozen=True, slots=True)
class Api:
    """What the module of one provider offers under the name `API`. Its functions do no I/O."""

    build_request: Callable[[SmartHostSettings, Mail, Credentials, datetime], Request]
    """Builds the request that sends a message at the given time."""
    read_response: Callable[[Response], Answer]
    """Reads the response to that request. Any status and any body are allowed."""
    recipients_from_header: bool
    """Whether the provider sends to the addresses in To, Cc and Bcc, because a request has no list of recipients."""
    texts: Mapping[str, Meaning] = field(default_factory=dict)
    """Regular expressions in lower case for the texts of errors whose name or status stands for many faults."""
    account: AccountApi | None = None
    """None if the provider has no such request that a key which may only send is allowed to make."""


_STATUS_MEANINGS = {
    401: Meaning.LOGIN_REFUSED,
    402: Meaning.ACCOUNT,
    403: Meaning.ACCOUNT,
    404: Meaning.ACCOUNT,
    413: Meaning.TOO_LARGE,
    429: Meaning.LIMIT,
    507: Meaning.ACCOUNT,  # Graph: the storage quota is used up
    509: Meaning.LIMIT,  # Graph: too much bandwidth
    **dict.fromkeys((405, 406, 407, 408, 409, 410, 411, 412, 415, 421, 423, 425, 501, 503), Meaning.UNAVAILABLE),
}


def read_status(status: int) -> Meaning:
    """Return what an HTTP status means in a response that is neither the documented success nor a known error.

    Such a response with a 2xx status is in doubt, because it may come from a proxy or from a wrong URL.
    """
    by_class = {3: Meaning.UNAVAILABLE, 4: Meaning.UNCLEAR}
    return _STATUS_MEANINGS.get(status) or by_class.get(status // 100, Meaning.IN_DOUBT)
