"""Delivers messages to the exits whose `protocol` is a provider's HTTP API, and probes these exits.

if                                                   then the same attempt continues with
the provider refuses an access token                 a new token, once
there are more recipients than a request may have    another request for the rest
the provider may object to one of the recipients     a request for each recipient alone
"""

import importlib
import time
from collections import defaultdict, deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from functools import partial

from router.decision import ACCEPTED, Hop, OutcomeKind
from router.limits.limit import Limit
from router.reading import About
from smtp_edge.base.replies.phrases import remove_echo
from smtp_edge.base.runtime.breadcrumbs import working_on
from smtp_edge.base.runtime.content_threads import run_in_content_thread
from smtp_edge.config.providers import API_PRESETS
from smtp_edge.config.settings import Settings
from smtp_edge.config.text_files import TextFileError
from smtp_edge.core.send.attempt import AttemptResult, DeliveryJob, DeliveryTarget
from smtp_edge.core.send.connection.access_tokens import AccessTokens, TokenFault
from smtp_edge.core.send.credential_files import CredentialFiles
from smtp_edge.core.send.readings import build_context
from smtp_edge.core.send.transaction.mail_data import read_content
from smtp_edge.core.send.transaction.parameters import NO_BINARY, NO_REQUIRETLS, NO_UTF8, find_unfit
from smtp_edge.envelope import BodyType
from smtp_edge.features.provider_apis import results
from smtp_edge.features.provider_apis.aws_keys import AwsKeys
from smtp_edge.features.provider_apis.header_rule import Message, is_plain_address
from smtp_edge.features.provider_apis.large_turns import LargeTurns
from smtp_edge.features.provider_apis.provider import Api, Credentials, Mail, Meaning, Request
from smtp_edge.features.provider_apis.transport import NoResponse, Transport
from smtp_edge.reply import Reply, clean_text

APIS: dict[str, Api] = {name: importlib.import_module(f"{__package__}.{name}").API for name in API_PRESETS}
"""The API of each protocol, from the module of that name."""
INLINE_BYTES_MAX = 64 * 1024
"""A larger message is parsed and encoded in a thread, so that the event loop is not held up."""
ACCOUNT_S = 600.0
"""How often the limits of an account are read while the exit is too busy to be probed."""
GATEWAY_FAULTS = (502, 503, 504)
"""The statuses with which a probe fails. Any other one shows that the service can be reached."""
HIDDEN = "(sent with To and Cc hidden, which breaks DKIM signatures)"
ODD_ADDRESS = Reply(553, "the provider's API does not take the address of a recipient", "5.1.3")
ODD_HEADER = Reply(554, "the provider's API takes the recipients from the header, which is malformed", "5.6.0")
OTHER_RECIPIENTS = Reply(
    554,
    "the provider's API would send to everybody in To and Cc, and these fields name others than the recipients of this "
    "delivery, or are ambiguous",
    "5.3.3",
)


@dataclass(frozen=True, slots=True)
class RequestPlan:
    """A message that an API can take."""

    message: Message
    visible: frozenset[str] | None
    """The argument for `Message.address_to`."""


class ApiClient(Transport):
    """Makes the attempts and probes of all exits that are reached by an HTTP API.

    `on_limits` is called with the limits that a provider's account reports, and with none when they no longer apply.
    """

    def __init__(
        self,
        settings: Settings,
        tokens: AccessTokens,
        files: CredentialFiles,
        on_limits: Callable[[Hop, Sequence[Limit]], None],
    ) -> None:
        super().__init__(settings, files)
        self._tokens = tokens
        self._on_limits = on_limits
        self._aws_keys = AwsKeys(settings.smart_host, files)
        self._large: defaultdict[Hop, LargeTurns] = defaultdict(LargeTurns)
        self._account_due_at: dict[Hop, float] = {}
        """For each exit whose account has been read, when it is to be read again."""

    def configure(self, settings: Settings) -> None:
        """Use new settings, and have the keys and the limits of accounts looked up again."""
        self.configure_requests(settings)
        self._aws_keys = AwsKeys(settings.smart_host, self._files)
        remaining = {host.name for host in settings.smart_host if host.is_api and APIS[host.protocol].account}
        for hop in self._account_due_at:
            if hop.name not in remaining:
                self._on_limits(hop, ())
        self._account_due_at = {hop: 0.0 for hop in self._account_due_at if hop.name in remaining}

    def serves(self, target: DeliveryTarget) -> bool:
        """Return True if the target is a provider's API."""
        return target.settings.is_api

    async def attempt(self, target: DeliveryTarget, job: DeliveryJob) -> AttemptResult:
        """Try to deliver a message. Raises MailDataLost."""
        if obstacle := find_obstacle(job):
            return refuse_job(job, obstacle)
        if APIS[target.settings.protocol].account and time.monotonic() >= self._account_due_at.get(target.hop, 0.0):
            checked = await self.probe(target, job)
            if checked.silence:
                return checked
        result = await self._large[target.hop].send(job, partial(self._send_message, target))
        return replace(result, remote=f"{target.host}:{target.port}", tls="" if target.tls == "none" else "verified")

    async def _send_message(self, target: DeliveryTarget, job: DeliveryJob) -> AttemptResult:
        """Make the request for the recipients of a job.

        If a single recipient may have spoilt it, halves of them are tried until a request ends in another way. The
        remaining recipients are left to the next attempt.
        """
        count = len(job.envelope.recipients)
        plan = await plan_requests(target, job)
        if isinstance(plan, Reply):
            return results.build_unable(plan, count)
        message = plan.message
        visible = plan.visible
        batches = deque([[recipient.address for recipient in job.envelope.recipients]])
        from_header = APIS[target.settings.protocol].recipients_from_header
        done: list[AttemptResult] = []
        while batches:
            batch = batches.popleft()
            content = await _compute(job, partial(message.address_to, batch, visible) if from_header else message.join)
            result = await self._send_mail(target, job, Mail(job.envelope.sender, batch, content))
            if len(batch) > 1 and results.may_blame_recipient(result):
                if not visible:  # the header allows a request for each recipient
                    middle = len(batch) // 2
                    batches.extendleft([batch[middle:], batch[:middle]])
                    continue
                if result.reading is not None and result.reading.about is About.RECIPIENT:
                    return results.build_unable(Reply(554, result.reason, "5.1.3"), count)  # the others may be good
            done.append(result)
            if not results.may_blame_recipient(result):
                break
        return results.combine(done, count, HIDDEN if from_header and visible is None else "")

    async def _send_mail(
        self, target: DeliveryTarget, job: DeliveryJob, mail: Mail, refused_token: str = ""
    ) -> AttemptResult:
        """Make the request that sends a message, and repeat it once if the provider refuses the access token."""
        host = target.settings
        api = APIS[target.settings.protocol]
        try:
            credentials = await self._get_credentials(target, refused_token)
            request = await _compute(job, partial(api.build_request, host, mail, credentials, datetime.now(UTC)))
            response, took_s = await self.fetch(target, request, job)
        except (TokenFault, NoResponse) as error:
            return _describe_failure(error)
        answer = results.read_answer(api, response, job.data.header)
        if answer.meaning is Meaning.ACCEPTED:  # nothing that could fail may come before this is recorded
            return replace(results.build_accepted(answer, len(mail.recipients)), latency_s=took_s)
        if answer.meaning is Meaning.LOGIN_REFUSED and target.oauth is not None and not refused_token:
            return await self._send_mail(target, job, mail, credentials.secret)
        description = results.describe(response, answer, credentials)
        own_words = remove_echo(description, job.data.header)
        wait_s = results.find_wait_s(response, own_words, datetime.now(UTC))
        context = build_context(target, job)
        return results.build_result(answer, description, wait_s, mail.recipients, job.reader, context)

    async def probe(self, target: DeliveryTarget, job: DeliveryJob | None = None) -> AttemptResult:
        """Check that an exit has credentials, and that its service responds. Read the account if the API allows it.

        `job` is a message that waits for the result, and may leave if the service is silent.
        """
        host = target.settings
        api = APIS[host.protocol]
        try:
            if api.account:
                self._account_due_at[target.hop] = time.monotonic() + ACCOUNT_S
                credentials = await self._get_credentials(target)
                request = api.account.build_request(host, credentials, datetime.now(UTC))
            else:
                if target.oauth is not None or target.password_file is not None:  # most probes come without a login
                    await self._get_credentials(target)
                request = Request("HEAD", f"{host.url}/")
            response, took_s = await self.fetch(target, request, job)
        except (TokenFault, NoResponse) as error:
            return _describe_failure(error)
        if response.status in GATEWAY_FAULTS:
            return AttemptResult(OutcomeKind.HOP_TEMPFAIL, reason=f"HTTP {response.status}")
        if api.account:
            if limits := api.account.read_limits(response):
                self._on_limits(target.hop, limits)
            if fault := api.account.find_fault(response):
                return AttemptResult(OutcomeKind.HOP_TEMPFAIL, reason=fault)
            answer = api.read_response(response)
            if answer.meaning is Meaning.LOGIN_REFUSED:  # a key that may send but not read the account is no failure
                return AttemptResult(OutcomeKind.LOGIN_REFUSED, reason=results.describe(response, answer, credentials))
        return AttemptResult(ACCEPTED, latency_s=took_s)

    async def _get_credentials(self, target: DeliveryTarget, refused_token: str = "") -> Credentials:
        """Return the current token or keys of an exit. Raises TokenFault."""
        host = target.settings
        if target.oauth is not None:
            return Credentials(await self._tokens.get(target.oauth, refused=refused_token))
        try:
            if host.password_file is None:
                return await self._aws_keys.find(host)
            return Credentials(self._files.find_password(host.password_file).strip())
        except TextFileError as error:
            source = host.password_file or host.aws_credentials_file or "the environment"
            raise TokenFault(f"{source} {error}") from error
        except (OSError, ValueError) as error:
            raise TokenFault(str(error)) from error


async def plan_requests(target: DeliveryTarget, job: DeliveryJob) -> RequestPlan | Reply:
    """Prepare a message for its request, or return why the header rule forbids it. Raises MailDataLost."""
    host = target.settings
    addresses = [recipient.address for recipient in job.envelope.recipients]
    message = await _compute(job, partial(Message.split, await read_content(job)))
    if not APIS[host.protocol].recipients_from_header:
        return RequestPlan(message, None)
    if not await _compute(job, message.is_well_formed):
        return ODD_HEADER
    visible = await _compute(job, message.find_visible)
    if visible is not None and visible.issubset(map(str.lower, addresses)):
        return RequestPlan(message, visible)
    may_hide = host.other_recipients == "hide" and job.no_able_exit
    return RequestPlan(message, None) if may_hide else OTHER_RECIPIENTS


def refuse_job(job: DeliveryJob, obstacle: Reply) -> AttemptResult:
    """Return the result for a message that is kept from an API, with the recipients that no API can take."""
    refused = results.build_unable(obstacle, len(job.envelope.recipients))
    return replace(refused, unfit=find_unfit(job, is_plain_address))


def find_obstacle(job: DeliveryJob) -> Reply | None:
    """Return the reason why no API can carry a message with this envelope, or None."""
    envelope = job.envelope
    addresses = [recipient.address for recipient in envelope.recipients]
    if envelope.requiretls and envelope.sender:
        return NO_REQUIRETLS
    if envelope.body_type is BodyType.BINARY_MIME:
        return NO_BINARY
    if envelope.smtputf8 and not (all(map(str.isascii, addresses)) and job.data.header.isascii()):
        return NO_UTF8
    return None if all(map(is_plain_address, addresses)) else ODD_ADDRESS


async def _compute[T](job: DeliveryJob, work: Callable[[], T]) -> T:
    """Do some work on the content of a message: at once if the message is small, and otherwise in a thread."""
    if job.data.size_bytes <= INLINE_BYTES_MAX:
        return work()
    return await working_on(job.queue_id, run_in_content_thread(work))


def _describe_failure(error: TokenFault | NoResponse) -> AttemptResult:
    if isinstance(error, NoResponse):
        return AttemptResult(error.kind, reason=str(error), silence=error.silence)
    reason = clean_text(f"no credentials: {error}")
    return AttemptResult(error.kind, reason=reason, retry_after_s=error.retry_after_s)
