"""Defines and checks the `[notify]` section of node.toml, which names who is told of warnings."""

from collections.abc import Iterator
from importlib.util import find_spec
from pathlib import Path
from typing import Annotated

from smtp_edge.config.sections.canary import parse_canary_address
from smtp_edge.config.values.extras import advise_extra
from smtp_edge.config.values.problem import Problem
from smtp_edge.config.values.section import Section
from smtp_edge.config.values.types import NodePatterns


def parse_mailbox(given: str) -> str:
    """Check and return a plain address, or an empty string. Raises ValueError."""
    try:
        return parse_canary_address(given)
    except ValueError:  # the value is not shown, as it may be a secret URL
        raise ValueError("write one plain address such as ops@example.org; URLs belong in notify.urls_file") from None


class NotifySettings(Section):
    """[notify]: who is told when a warning begins, gets worse and ends (docs/notices.md)."""

    to: Annotated[str, parse_mailbox] = ""
    """A mailbox, which gets notices from `dsn.author` as long as a host of its route works. Empty = none."""
    urls_file: Path | None = None
    """A file with up to 8 URLs, one on each line: webhooks of Slack or Discord, or any other URL of Apprise.

    Example: "notify.urls"
    """
    reached_by: NodePatterns = ()
    """The nodes that reach these URLs, such as ["gw*"]. At all others they are `elsewhere`. Empty = all nodes."""
    elsewhere: bool = False
    """If true, this node leaves the notices for URLs to other nodes (docs/mesh.md)."""


def find_problems(notify: NotifySettings) -> Iterator[Problem]:
    """Yield the errors of a `[notify]` section."""
    if notify.urls_file is None:
        if notify.reached_by:
            yield Problem("notify.reached_by", "needs notify.urls_file; notices by mail follow the smart hosts")
        return
    if ":/" in str(notify.urls_file):
        yield Problem("notify.urls_file", "is a URL, which is a secret; write it into a file, and name that file here")
    elif find_spec("apprise") is None:
        yield Problem("notify.urls_file", f"needs the library Apprise: {advise_extra('notify')}")
