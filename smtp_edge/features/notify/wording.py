"""Writes notices as plain text, for a reader who has no manual at hand. This module does no I/O."""

from __future__ import annotations

import re
import shlex
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import NamedTuple

from smtp_edge.base.monitoring.amounts import duration
from smtp_edge.base.monitoring.findings import Cause, Finding
from smtp_edge.base.monitoring.local_parts import replace_local_parts
from smtp_edge.features.notify.incidents import OF_HOSTS, OUTAGES, Grade, News, Sighting

BODY_CHARACTERS_MAX = 1800
"""Discord takes 2,000 characters with the title. Further news is only counted."""
TITLE_CHARACTERS_MAX = 150
TEXT_CHARACTERS_MAX = 450
SUBJECT_CHARACTERS_MAX = 100
ROUTES_MAX = 8
HEALTH = "smtpmesh health --everywhere"
TEST_HOST = "smtpmesh send YOUR-ADDRESS --via {}"
_ENCODED_AT = re.compile(r"%40|&#0*64;|&#x0*40;|&commat;|\+40(?=[a-z])", re.IGNORECASE)
_LOOKALIKES = str.maketrans("@<>`", "＠‹›'")
"""Chat services read `@channel` and `<!here>` as calls for everybody, and Apprise passes them on."""


@dataclass(frozen=True, slots=True)
class Notice:
    """One message for people."""

    title: str
    body: str
    grade: Grade


class Words(NamedTuple):
    """What a notice says about a cause. `{}` stands for the subject."""

    headline: str
    step: str
    refers_to_health: bool = False
    """True if the step is to read `health`, which therefore does not repeat it."""


_FIX_ACCOUNT = f"Fix what the reply names or ask the provider, reload, and test: {TEST_HOST}"
_ASK_PROVIDER = f"Check the provider's status page and your network. To test it: {TEST_HOST}"
_START_NODE = (
    "Start smtpmesh on that machine, or repair its network. Mail in its queue waits until then, unless another node "
    "has a copy. To see all nodes: smtpmesh nodes"
)
WORDS: Mapping[str, Words] = {
    Cause.EXIT_DOWN: Words("{} is down", _ASK_PROVIDER),
    Cause.EXIT_HANGS: Words("{} does not answer", _ASK_PROVIDER),
    Cause.EXIT_HARMS: Words("{} delays or doubles mail", _ASK_PROVIDER),
    Cause.EXIT_REFUSING: Words("{} refuses mail", _FIX_ACCOUNT),
    Cause.EXIT_SET_ASIDE: Words(
        "{} does not deliver", f"Ask the provider. To find the mail in doubt: {HEALTH}", refers_to_health=True
    ),
    Cause.PARTIAL_FAILOVER: Words(
        "{} refuses a part of the mail",
        "Fix what the reply names at the provider. To see how much mail each provider takes: smtpmesh report",
    ),
    Cause.SENDER_REFUSED: Words(
        "{} refuses a sender", f"Authorise the sender there. To see its address: {HEALTH}", refers_to_health=True
    ),
    Cause.DOMAIN_REFUSED: Words("{} refuses a domain", _FIX_ACCOUNT),
    Cause.RUN_OF_REFUSALS: Words("{} refuses several messages", _FIX_ACCOUNT),
    Cause.CANARY_LATE: Words("{} delivers late", "Check the provider's status page. To see its delay: smtpmesh routes"),
    Cause.EXIT_LISTED: Words("{} is on a blocklist", "Tell the provider. To see what has bounced: smtpmesh report"),
    Cause.QUOTA: Words(
        "the quota of {} runs out",
        "Raise the quota at the provider and in its limits, or look for a runaway sender: smtpmesh report",
    ),
    Cause.MAIL_WAITS: Words("mail of {} waits", "See what it waits for: smtpmesh queue"),
    Cause.MAIL_REFUSED: Words("refused mail waits", "See the replies: smtpmesh queue"),
    Cause.NODE_UNREACHABLE: Words("node {} is unreachable", _START_NODE),
    Cause.NODE_STOPPED: Words("node {} is stopped", _START_NODE),
    Cause.CUT_OFF: Words("node {} reaches no other node", "Check its network, and then the others: smtpmesh nodes"),
    Cause.RELOAD_REFUSED: Words("{} refuses its configuration", "Fix it, and check it: smtpmesh check-config"),
}


def build_sighting(finding: Finding) -> Sighting:
    """Return what other nodes and targets may learn of a warning or a critical finding."""
    grade = Grade.OUTAGE if finding.cause in OUTAGES else Grade.WARNING
    return Sighting(
        cause=str(finding.cause),
        subject=make_harmless(finding.subject)[:SUBJECT_CHARACTERS_MAX],
        grade=Grade.CRITICAL if finding.critical else grade,
        text=make_harmless(finding.text)[:TEXT_CHARACTERS_MAX],
        node=finding.node,
        routes=finding.routes[:ROUTES_MAX],
    )


def make_harmless(text: str) -> str:
    """Return text as one line without the local parts of addresses, and without mentions or disguised links."""
    printable = "".join(letter if letter.isprintable() else " " for letter in text)
    hidden = replace_local_parts(_ENCODED_AT.sub("@", printable), "(hidden)@")
    return hidden.translate(_LOOKALIKES).replace("](", "] (")


def write_notice(news: Sequence[News], present: Sequence[Sighting], outlook: str) -> Notice:
    """Write the notice of some news. `present` is all trouble that exists now, and `outlook` says where mail goes."""
    news = sorted(news, key=lambda item: (-item.grade, item.sighting.key))
    label = _label(news[0])
    headlines = [_write_headline(item.sighting) for item in news if _label(item) == label]
    keys = {item.sighting.key for item in news}
    others = [_write_headline(item) for item in present if item.key not in keys]
    ending = [outlook[:TEXT_CHARACTERS_MAX]] if outlook else []
    if others:
        ending.append(f"Also open: {'; '.join(others)}"[:TITLE_CHARACTERS_MAX])
    elif not present:
        ending.append("No other trouble is open.")
    paragraphs = [_write_paragraph(item) for item in news]
    for count in range(len(news), 0, -1):
        rest = [f"{len(news) - count} more changes are not listed: {HEALTH}"] if count < len(news) else []
        body = "\n\n".join([*paragraphs[:count], *rest, *ending])
        if len(body) <= BODY_CHARACTERS_MAX:
            break
    return Notice(f"smtpmesh {label}: {'; '.join(headlines)}"[:TITLE_CHARACTERS_MAX], body, news[0].grade)


def write_test(node: str, outlook: str) -> Notice:
    """Write the notice of `smtpmesh notify test`."""
    text = f"This is a test from node {node}. You will be told here when a warning begins, gets worse and ends."
    return Notice("smtpmesh TEST: notices reach you", f"{text}\n\n{outlook[:TEXT_CHARACTERS_MAX]}".strip(), Grade.OVER)


def find_step(cause: str, subject: str) -> str:
    """Return the next step for a reader of `health`. It is empty if notices only refer to that command."""
    return "" if _get_words(cause).refers_to_health else _write_step(cause, subject)


def _write_step(cause: str, subject: str) -> str:
    return _get_words(cause).step.replace("{}", shlex.quote(subject))


def _label(news: News) -> str:
    if news.grade is Grade.OVER:
        return "RESOLVED"
    return "CRITICAL" if news.grade is Grade.CRITICAL else "WARNING"


def _get_words(cause: str) -> Words:
    return WORDS.get(cause, Words(f"{cause} ({{}})", HEALTH, refers_to_health=True))


def _write_headline(sighting: Sighting) -> str:
    return _get_words(sighting.cause).headline.replace("{}", sighting.subject)


def _choose_last_step(sighting: Sighting) -> str:
    """Return what is left to do after an incident."""
    if sighting.cause == Cause.EXIT_SET_ASIDE:
        return f"Mail that it took meanwhile may be lost. To find that mail: {HEALTH}"
    if sighting.cause in OF_HOSTS:
        return f"Nothing, unless you want to test it: {TEST_HOST.format(shlex.quote(sighting.subject))}"
    return "To see whether mail was harmed: smtpmesh report"


def _write_paragraph(news: News) -> str:
    sighting = news.sighting
    since = f"{datetime.fromtimestamp(news.since_s, UTC):%Y-%m-%d %H:%M} UTC"
    if news.grade is Grade.OVER:
        return (
            f"RESOLVED. The trouble was: {sighting.text}\n"
            f"It began at {since}, and was seen for {duration(news.seen_at_s - news.since_s)}.\n"
            f"Next: {_choose_last_step(sighting)}"
        )
    trend = ""
    if news.before:
        trend = ", worse than before" if news.grade > news.before else ", better than before"
    return (
        f"{_label(news)}{trend}: {sighting.text}\n"
        f"Since {since}, seen by node {sighting.node}.\n"
        f"Next: {_write_step(sighting.cause, sighting.subject)}\n"
        f"More: smtpmesh docs on-call#{sighting.cause}"
    )
