"""Gives the one answer to "does this recipient exist?", which all sinks share at RCPT.

A mail store knows only its mailboxes. So the recipient is followed through the steps that its mail would take:

    the address is                                  it exists
    rewritten by a `data` sink (`will_rewrite`)     if the new address does
    replaced by an `expand` sink (`may_expand`)     always, as an alias does in Postfix
    anything else                                   unless a `rcpt` sink says that it does not

`Sink.checks_existence` says which refusals are about existence. All others stand. The listener has decided before
whether the client may relay, and nothing here changes that.
"""

from collections.abc import Awaitable, Callable
from dataclasses import replace

from smtp_edge.sinks.api import Recipient, Reject, TempFail, Verdict
from smtp_edge.sinks.engine.chain import TEMPFAIL, UNFINISHED, ConfiguredSink, SinkChain, SinkFailure
from smtp_edge.sinks.engine.rules import MessageFacts

NO_SUCH_MAILBOX = "5.1.1"
"""The status code for an address that does not exist (RFC 3463 section 3.2)."""
AskSink = Callable[[ConfiguredSink, Recipient], Awaitable[Verdict | None]]


class RecipientCheck:
    """Judges the single recipient in `facts`. `ask` calls the `rcpt` method of a sink."""

    def __init__(self, chain: SinkChain, facts: MessageFacts, ask: AskSink) -> None:
        self._chain = chain
        self._facts = facts
        self._ask_sink = ask
        self._given = facts.recipients[0]
        self._target: Recipient | None = None
        """The recipient after all rewriting, once that is known."""

    async def judge(self, configured: ConfiguredSink) -> Verdict | None:
        """Return the verdict of one `rcpt` sink. Raises SinkFailure if the rewriting or the aliases are unknown now."""
        checks_existence = configured.sink.checks_existence
        if checks_existence is False:
            return await self._ask(configured, self._given)
        target = self._target = self._target or await self._rewrite()
        if checks_existence or target == self._given:
            verdict = await self._ask(configured, target)
        else:
            verdict = await self._ask_about_both(configured, target)
        # Aliases are looked up last, so that mailboxes get their mail while a table of aliases is out.
        if not _is_about_existence(configured, verdict):
            return verdict
        if await self._is_expanded(target):
            return None
        mappers = (*self._chain.rewriters, *self._chain.expanders)
        return UNFINISHED if any(mapper.sink.has_unfinished_files for mapper in mappers) else verdict

    async def _ask_about_both(self, configured: ConfiguredSink, target: Recipient) -> Verdict | None:
        """Apply a sink's policy to the address that the client gave, and ask it whether the target exists."""
        verdict = await self._ask(configured, self._given)
        if verdict is not None and not _is_about_existence(configured, verdict):
            return verdict
        verdict = await self._ask(configured, target)
        return verdict if isinstance(verdict, TempFail) or _is_about_existence(configured, verdict) else None

    async def _ask(self, configured: ConfiguredSink, recipient: Recipient) -> Verdict | None:
        return await self._ask_sink(configured, recipient) if self._selects(configured, recipient) else None

    async def _rewrite(self) -> Recipient:
        recipient = self._given
        for configured in self._chain.rewriters:
            if not self._selects(configured, recipient):
                continue
            try:
                address = await configured.ask("rcpt", configured.sink.will_rewrite(recipient), str)
            except SinkFailure:
                if configured.on_failure == TEMPFAIL:
                    raise
            else:
                recipient = replace(recipient, address=address or recipient.address)
        return recipient

    async def _is_expanded(self, recipient: Recipient) -> bool:
        """Return True if an `expand` sink will replace a recipient. Raises SinkFailure if one that might has failed."""
        failure = None
        for configured in self._chain.expanders:
            if not (configured.knows_its_addresses and self._selects(configured, recipient)):
                continue
            try:
                if await configured.ask("rcpt", configured.sink.may_expand(recipient), bool):
                    return True
            except SinkFailure as error:
                failure = error
        if failure is not None:
            raise failure
        return False

    def _selects(self, configured: ConfiguredSink, recipient: Recipient) -> bool:
        facts = self._facts if recipient is self._given else replace(self._facts, recipients=(recipient,))
        return configured.rule.select(facts) is not None


def _is_about_existence(configured: ConfiguredSink, verdict: Verdict | None) -> bool:
    if not isinstance(verdict, Reject | TempFail):
        return False
    return bool(configured.sink.checks_existence) or verdict.status == NO_SUCH_MAILBOX
