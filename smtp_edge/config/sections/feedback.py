"""Defines and checks the sections `[feedback]` and `[[feedback_webhook]]` of node.toml (docs/feedback.md)."""

from collections.abc import Collection, Iterator, Sequence
from pathlib import Path
from typing import Annotated, Literal

from msgspec import Meta

from smtp_edge.config.values.problem import Problem, suggest
from smtp_edge.config.values.section import Section

FEEDBACK_PATH = "/v1/feedback/"
"""The path of a webhook is this, followed by the name of its smart host."""
SUPPRESS_MAX_S = 366 * 86400
"""The longest time for which an address is suppressed."""
Format = Literal["ses", "sendgrid", "mailgun", "postmark", "smtpmesh"]
SIGNED_FORMATS = ("sendgrid", "mailgun")


class FeedbackSettings(Section):
    """[feedback]: learn of later bounces and complaints, and suppress dead addresses. It needs no key."""

    suppress_s: Annotated[float, Meta(ge=0, le=SUPPRESS_MAX_S)] = 30 * 86400.0
    """The longest time for which a dead address gets no mail. A mailbox that is created later may wait this long.

    0 = only an operator suppresses addresses.
    """
    suppress_first_s: Annotated[float, Meta(ge=0, le=SUPPRESS_MAX_S)] = 4 * 3600.0
    """How long a dead address gets no mail at first. Each confirmation makes that four times as long.

    With a longer time, a wrong bounce costs more mail. 0 = each entry lasts `suppress_s` at once.
    """
    suppress_complaints: bool = False
    """If true, an address is also suppressed when a webhook reports that its owner has complained of a message."""


class WebhookSettings(Section):
    """[[feedback_webhook]]: lets one provider post its reports to /v1/feedback/SMART_HOST at the HTTP listeners."""

    smart_host: str
    """The name of the [[smart_host]] whose mail the reports are about.

    Example: "provider"
    """
    format: Format
    """The provider's format, or "smtpmesh" for the project's own.

    Example: "ses"
    """
    secret_file: Path
    """A file with the password that the provider sends, of at least 16 characters. It allows nothing else.

    With several lines, each is accepted.

    Example: "provider-webhook.secret"
    """
    signature_key_file: Path | None = None
    """A file with Mailgun's webhook signing key or SendGrid's verification key. Requests must then be signed too.

    Example: "provider-webhook.key"
    """


def find_problems(
    feedback: FeedbackSettings | None, webhooks: Sequence[WebhookSettings], hosts: Collection[str]
) -> Iterator[Problem]:
    """Yield the errors of the webhooks. `hosts` are the names of the smart hosts."""
    if webhooks and feedback is None:
        yield Problem("feedback_webhook[0]", "needs a section [feedback], which may be empty")
    for number, webhook in enumerate(webhooks):
        place = f"feedback_webhook[{number}]"
        if webhook.smart_host not in hosts:
            hint = suggest(webhook.smart_host, hosts, "smart hosts")
            yield Problem(f"{place}.smart_host", f"there is no [[smart_host]] {webhook.smart_host!r}; {hint}")
        if any(other.smart_host == webhook.smart_host for other in webhooks[:number]):
            yield Problem(f"{place}.smart_host", f"{webhook.smart_host!r} has a webhook already")
        if any(other.secret_file == webhook.secret_file for other in webhooks[:number]):
            yield Problem(f"{place}.secret_file", "is that of another webhook, whose provider could then forge reports")
        if webhook.signature_key_file is not None and webhook.format not in SIGNED_FORMATS:
            yield Problem(f"{place}.signature_key_file", 'applies only to the formats "sendgrid" and "mailgun"')
