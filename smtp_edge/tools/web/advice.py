"""Says what somebody at the console can do about a finding: links to prepared views, and the manual's entry."""

import re
from collections.abc import Iterator

from smtp_edge.base.monitoring.causes import CAUSES, Cause
from smtp_edge.base.monitoring.findings import Finding
from smtp_edge.tools.web.nodes import Json

OF_PROVIDERS = (
    Cause.EXIT_DOWN,
    Cause.EXIT_REFUSING,
    Cause.SENDER_REFUSED,
    Cause.RUN_OF_REFUSALS,
    Cause.PARTIAL_FAILOVER,
)
"""The causes whose subject is a smart host at which attempts fail."""
VIEWS: dict[str, tuple[str, str, Json]] = {
    **dict.fromkeys((Cause.THROTTLED, Cause.QUOTA, Cause.HOST_DRAINED), ("Providers", "providers", {})),
    **dict.fromkeys((Cause.NO_PATH, Cause.ROUTE_POLICY, Cause.LINK_DOWN, Cause.PINNED), ("Routes", "routes", {})),
    **dict.fromkeys(
        (Cause.MAIL_HELD, Cause.SINK_REFUSED, Cause.REPEATED_FAILURES, Cause.CRASHING_MAIL, Cause.RESTORED_MAIL),
        ("Held mail", "queue", {"state": "held"}),
    ),
    Cause.BOUNCE_SHARE: ("Bounced mail", "search", {"status": "bounced", "since": "24h"}),
    Cause.COMPLAINT_SHARE: ("Complaints", "search", {"status": "complained", "since": "24h"}),
    Cause.EXIT_BLOCKED: ("Mail that bounced later", "search", {"status": "bounced-later", "since": "24h"}),
    Cause.EXIT_LISTED: ("Mail that bounced later", "search", {"status": "bounced-later", "since": "24h"}),
    **dict.fromkeys((Cause.DAMAGED_MAIL, Cause.QUEUE_LONG), ("Queue", "queue", {})),
    **dict.fromkeys(
        (Cause.SENDER_ABOVE_LIMIT, Cause.SENDER_MAIL_HELD, Cause.SENDER_STOPPED), ("Senders", "senders", {})
    ),
    **dict.fromkeys(
        (Cause.NODE_UNREACHABLE, Cause.NODE_STOPPED, Cause.DRAINING, Cause.CLUSTER_CERTIFICATE),
        ("Nodes", "nodes", {}),
    ),
}
"""The text, the view and the query of the link that belongs to a cause."""
COMMAND_IN_BRACKETS = re.compile(r" \(`smtpmesh [^()]*\)")
COMMANDS = {
    r"run `smtpmesh queue release [^`]*`": "release it",
    r"`smtpmesh queue release [^`]*`": "it is released",
    r"`smtpmesh sender resume ([^`]*)`": r"\1 is resumed",
    r"`smtpmesh sender release ([^`]*)`": r"the mail of \1 is released in Senders",
    r"see `smtpmesh health`": "see the Overview",
    r" \(`smtpmesh host undrain`\)": "",
}
"""The commands in the explanations of `why` for which the console has a button or a view, and what it says instead."""
LINK = re.compile(r"\[([^]]*)\]\([^)]*\)")


def word_reason(finding: Finding) -> str:
    """Return the text of a finding, without a command in brackets if a link takes its place."""
    return COMMAND_IN_BRACKETS.sub("", finding.text) if finding.cause in VIEWS else finding.text


def reword_commands(text: str) -> str:
    for command, words in COMMANDS.items():
        text = re.sub(command, words, text)
    return text


def list_links(finding: Finding) -> Iterator[Json]:
    """Yield the links of a finding. Each has its `text`, and the `view` and `query` that it opens."""
    for mail in finding.doubtful_mail:
        query = {"via": mail.exit, "status": "delivered", "since": mail.since, "until": mail.until}
        yield _build_link(f"Mail that {mail.exit} may have lost", "search", query)
    if finding.cause in OF_PROVIDERS:
        yield _build_link(f"Failed attempts at {finding.subject}", "search", {"via": finding.subject, "failed": "yes"})
    if finding.waiting:
        yield _build_link("Waiting mail", "queue", {"class": finding.routes[0]} if len(finding.routes) == 1 else {})
    if finding.cause in VIEWS:
        yield _build_link(*VIEWS[finding.cause])


def _build_link(text: str, view: str, query: Json) -> Json:
    return {"text": text, "view": view, "query": query}


def explain_cause(name: str) -> str:
    """Return the first paragraph of a cause's entry, without the addresses of its links."""
    text = CAUSES[name].entry.text if name in CAUSES else ""
    paragraph = " ".join(text.partition("\n\n")[0].split())
    return LINK.sub(r"\1", paragraph)
