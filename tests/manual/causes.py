"""Writes the on-call page from the table of causes."""

import inspect
import re
from collections.abc import Iterator

from smtp_edge.base.monitoring.causes import Cause, Topic
from tests.manual.markdown import build_page, wrap

INTRODUCTION = """\
Start with `smtpmesh health --everywhere` on any node. It lists the *findings* of the cluster, the worst first:

```text
SMTPMESH CRITICAL - mx1, mx2: provider is down at smtp.example.net:25: connect: Connection refused | ...
critical exit-down (provider) reported since 2026-03-02 03:14:07 UTC: `smtpmesh docs on-call#exit-down`
...
```

A finding has a *cause* (`exit-down`) and a *subject* (`provider`). The [console](console.md), the
[alerts](reference-metrics.md#alerts) and the log show the same findings. The effect on mail sets the level:

| level | meaning |
|---|---|
| critical | Mail is refused or at risk, or a route has no way out, even if no mail waits yet. |
| warning | Something has failed, but mail still leaves. |
| note | You have ordered it, or it is part of normal operation. `health` is OK. |

Unless the entry says otherwise, no mail is lost: it waits for up to `queue.lifetime_s`, and is then bounced. Beyond 20
findings of one cause, the rest have the subject `other`. An *exit* is a smart host, or the MX hosts of a domain."""
LOST_MAIL = """\
## Send lost mail again

If a provider has accepted mail and then lost it, [send it again from an archive](canaries.md#send-lost-mail-again)."""


def render() -> str:
    """Return the page."""
    sections = (part for topic in Topic for part in list_section(topic))
    return build_page("On call", (INTRODUCTION, *sections, LOST_MAIL))


def list_section(topic: Topic) -> Iterator[str]:
    """Yield the heading of a topic, and the headings and paragraphs of its causes."""
    yield f"## {topic}"
    for cause in Cause:
        if cause.entry.topic is topic:
            yield f"### {cause}"
            yield from map(wrap_block, inspect.cleandoc(cause.entry.text).split("\n\n"))
            yield f"Usual level: {cause.level.word}."


def wrap_block(text: str) -> str:
    """Wrap a paragraph, or each item of a list."""
    if not text.startswith("- "):
        return wrap(text)
    return "\n".join(wrap(item, "- ", "  ") for item in re.split(r"(?m)^- ", text)[1:])
