"""Warns of the edits of a sink that have no effect at an event. `docs/sinks.md` says what each event may change."""

import structlog

from smtp_edge.sinks.engine.chain import ConfiguredSink
from smtp_edge.sinks.message.message import Message

log = structlog.get_logger()


def check_expand(configured: ConfiguredSink, message: Message, *, is_expanded: bool) -> None:
    """Warn of what an `expand` sink has changed in vain. `is_expanded` is True if it has returned an `Expansion`."""
    if message.readdressed:
        _warn(configured, "expand", "the envelope cannot be edited; return an Expansion with recipients and sender")
    if message.edited and not is_expanded:
        _warn(configured, "expand", "edits of the header apply only to the recipients of an Expansion")
    if message.missed_conversion:
        _warn(configured, "expand", "the body cannot be converted; do that at `originate`")


def check_originate(configured: ConfiguredSink, message: Message) -> None:
    """Warn of what an `originate` sink has changed in vain."""
    if message.readdressed:
        _warn(configured, "originate", "the envelope cannot be edited; do that at `data`, with takes_own_mail")


def check_own_data(configured: ConfiguredSink, message: Message, *, is_envelope_taken: bool) -> None:
    """Warn of what a `data` sink has changed in vain in the node's own mail."""
    if not is_envelope_taken:
        _warn(configured, "data", "the node's own mail keeps a recipient, and a bounce keeps its empty sender")
    if message.missed_conversion:
        _warn(configured, "data", "the body of the node's own mail cannot be converted; do that at `originate`")


def _warn(configured: ConfiguredSink, event: str, reason: str) -> None:
    if reason not in configured.ignored_edits:
        configured.ignored_edits.add(reason)
        # Event sink.edit_ignored: A sink has made an edit that its event does not allow.
        #   Each kind is logged once for each sink.
        log.warning("sink.edit_ignored", sink=configured.name, event_name=event, reason=reason)
