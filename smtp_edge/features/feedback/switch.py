"""Starts and stops the feedback of a node as the section `[feedback]` comes and goes."""

from collections.abc import Callable, Sequence

from gossip.transport.local_member import Gossip
from smtp_edge.base.monitoring.causes import Cause
from smtp_edge.base.monitoring.findings import Finding
from smtp_edge.base.runtime.watched_files import Watched
from smtp_edge.config.settings import Settings
from smtp_edge.control.shared_facts.journal import Journal
from smtp_edge.core.dispatch.context import Context
from smtp_edge.core.hooks import WebhookRefusal
from smtp_edge.features.feedback.feedback import Feedback
from smtp_edge.features.feedback.report import FeedbackReport
from smtp_edge.features.feedback.sharing import FeedbackSharing
from smtp_edge.features.feedback.webhook import Credentials, ProviderWebhook


class FeedbackSwitch:
    """Has the node's `Feedback` while it is configured."""

    def __init__(self, build: Callable[[], Feedback], gossip: Gossip, context: Context) -> None:
        self._build = build
        self._problems = context.problems
        self._requests = context.counters.webhook_requests
        self._webhooks: Sequence[ProviderWebhook] = ()
        self.sharing = FeedbackSharing(gossip, self._find_journal)
        self.running: Feedback | None = None

    @property
    def watched_files(self) -> list[Watched[Credentials]]:
        """The secrets and keys of the webhooks."""
        return [webhook.credentials for webhook in self._webhooks]

    def prepare(self, settings: Settings) -> list[ProviderWebhook]:
        """Build the webhooks of a configuration. This blocks, and raises WebhookFileError."""
        return [
            ProviderWebhook(section, self.store, self._problems, self._requests)
            for section in settings.feedback_webhook
        ]

    async def configure(self, settings: Settings, webhooks: Sequence[ProviderWebhook]) -> None:
        """Start, change or stop the feedback. `webhooks` are the result of `prepare`."""
        by_name = {webhook.name: webhook for webhook in webhooks}
        for earlier in self._webhooks:
            if earlier.name in by_name:
                by_name[earlier.name].succeed(earlier)
            else:
                self._problems.clear(Cause.WEBHOOK_SECRET, earlier.name)
        self._webhooks = webhooks
        if settings.feedback is None:
            await self.stop()
            return
        if self.running is None:
            self.running = self._build()
            await self.running.start(self.sharing)
        self.running.configure(settings, webhooks)

    async def stop(self) -> None:
        """Stop the feedback, if it runs. What it has learned stays on disk."""
        running = self.running
        self.running = None
        if running is not None:
            await running.stop()

    def list_findings(self) -> list[Finding]:
        """Return the findings of the feedback, if it runs."""
        return self.running.list_findings() if self.running is not None else []

    async def store(self, reports: Sequence[FeedbackReport]) -> None:
        """Store the reports of a webhook on disk. Raises WebhookRefusal."""
        if self.running is None:
            raise WebhookRefusal(503, "the node takes no reports now")
        await self.running.store(reports)

    def _find_journal(self) -> Journal | None:
        return self.running.journal if self.running is not None else None
