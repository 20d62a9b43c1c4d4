"""Warns of the edits of a sink that have no effect at an event. `docs/sinks.md` says what each event may change."""

import structlog

from smtp_edge.sinks.engine.chain import Binding
from smtp_edge.sinks.message.message import Message

log = structlog.get_logger()


def check_expand(binding: Binding, message: Message, *, is_expanded: bool) -> None:
    """Warn of what an `expand` sink has changed in vain. `is_expanded` is True if it has returned an `Expansion`."""
    if message.readdressed:
        _warn(binding, "expand", "the envelope cannot be edited; return an Expansion with recipients and sender")
    if message.edited and not is_expanded:
        _warn(binding, "expand", "edits of the header apply only to the recipients of an Expansion")
    if message.missed_conversion:
        _warn(binding, "expand", "the body cannot be converted; do that at `originate`")


def check_originate(binding: Binding, message: Message) -> None:
    """Warn of what an `originate` sink has changed in vain."""
    if message.readdressed:
        _warn(binding, "originate", "the envelope cannot be edited; do that at `data`, with takes_own_mail")


def check_own_data(binding: Binding, message: Message, *, is_envelope_taken: bool) -> None:
    """Warn of what a `data` sink has changed in vain in the node's own mail."""
    if not is_envelope_taken:
        _warn(binding, "data", "the node's own mail keeps a recipient, and a bounce keeps its empty sender")
    if message.missed_conversion:
        _warn(binding, "data", "the body of the node's own mail cannot be converted; do that at `originate`")


def _warn(binding: Binding, event: str, reason: str) -> None:
    if reason not in binding.ignored_edits:
        binding.ignored_edits.add(reason)
        # Event sink.edit_ignored: A sink has made an edit that its event does not allow.
        #   Each kind is logged once for each sink.
        log.warning("sink.edit_ignored", sink=binding.name, event_name=event, reason=reason)
