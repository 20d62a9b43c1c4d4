"""The readings of error responses that people have reported, or that the providers document.

Each row has the status, the name of the error, the words that matter, and the source: `owner/repository#number` is a
thread on GitHub. Where a source gives no status, the row has the usual one for that error. Reports from version 1 of
the SES API are written in the form of version 2. The expected readings are model-labelled.
"""

import json
from datetime import UTC, datetime
from pathlib import Path

import pytest

from smtp_edge.base.replies.reader import SHIPPED_READER, ReplyContext
from smtp_edge.core.send.connection.access_tokens import RETRY_S, AccessTokens, TokenFault
from smtp_edge.features.provider_apis import results
from smtp_edge.features.provider_apis.client import APIS
from smtp_edge.features.provider_apis.provider import Credentials, Meaning, Response
from tests.unit.smtp_edge.core.send.connection.token_endpoint import Clock, open_endpoint

NOW = datetime(2026, 1, 1, tzinfo=UTC)
SOON = "Thu, 01 Jan 2026 00:00:30 UTC"
UNVERIFIED = "Email address is not verified. The following identities failed the check in region EU-WEST-1: "
DENIED = "User `arn:aws:iam::1:user/a' is not authorized to perform `ses:SendRawEmail' on resource `arn:aws:ses:x:1:"
BARRED = "Domain a.org is not allowed to send"

SES = [
    # The service model in botocore
    (429, "TooManyRequestsException", "Too many requests", "454 rate"),
    (400, "AccountSuspendedException", "", "451 account"),
    (400, "SendingPausedException", "", "451 account"),
    (400, "MailFromDomainNotVerifiedException", "", "451 sender"),
    # The common errors in the API reference. AWS's own libraries retry a timeout whatever its status.
    (408, "RequestTimeoutException", "", "hop-tempfail"),
    (400, "RequestTimeoutException", "", "hop-tempfail"),
    (400, "RequestTimeout", "", "hop-tempfail"),
    (400, "RequestAbortedException", "", "in-doubt"),
    (400, "MalformedHttpRequestException", "", "hop-tempfail"),
    (400, "InvalidAction", "", "hop-tempfail"),
    (401, "NotAuthorized", "", "451 account"),
    (403, "OptInRequired", "", "451 account"),
    (404, "UnknownOperationException", "", "451 account"),
    (413, "RequestEntityTooLargeException", "", "552 unable"),
    (500, "InternalFailure", "", "in-doubt"),
    (503, "ServiceUnavailable", "", "hop-tempfail"),
    # The developer guide, on sending errors and on quotas
    (400, "MessageRejected", "Mail FROM domain is not verified", "451 sender"),
    (400, "ConfigurationSetDoesNotExist", "", "451 sender"),
    (400, "ThrottlingException", "Maximum sending rate exceeded.", "454 rate"),
    (400, "ThrottlingException", "Daily message quota exceeded.", "454 rate for a day"),
    (400, "MessageRejected", UNVERIFIED + "app@example.org", "550 sender"),
    (400, "MessageRejected", UNVERIFIED + "Ann@example.net", "451 sender"),  # an account in the sandbox
    # GoodDollar/GoodServer#419
    (400, "MessageRejected", "Sending paused for this account.", "451 account"),
    # symfony/symfony#51461, and cloudposse/terraform-aws-ses#40 for a recipient
    (403, "AccessDeniedException", DENIED + "identity/app@example.org'", "550 sender"),
    (403, "AccessDeniedException", DENIED + "identity/ann@example.net'", "451 sender"),
    # AWS's list of IAM resources for SES
    (403, "AccessDeniedException", DENIED + "configuration-set/news'", "451 sender"),
    # floci-io/floci#1193
    (400, "SendingPausedException", "Sending is paused for configuration set news", "451 sender"),
    (404, "NotFoundException", "Configuration set <news> does not exist.", "451 sender"),
    # aws/aws-sdk-php#1669, Mailtrain-org/mailtrain#1031
    (403, "SignatureDoesNotMatch", "Signature expired: 20260101T000000Z is now earlier than", "login-refused"),
    (403, "InvalidClientTokenId", "The security token included in the request is invalid.", "login-refused"),
    # awsdocs/aws-doc-sdk-examples#5191, awslabs/aws-sdk-rust#881, domdomegg/aws-ses-v2-local#44, brave/accounts#35
    (400, "BadRequestException", "Illegal address", "554 content"),
    (400, "BadRequestException", "Domain contains illegal character", "554 content"),
    (400, "BadRequestException", "Invalid email address .", "554 content"),
    (400, "BadRequestException", "Missing domain", "554 content"),
    # arithmetric/aws-lambda-ses-forwarder#11, #123 and #91, mozilla/fx-private-relay#1887, openstax/accounts#253
    (400, "BadRequestException", "Duplicate header 'DKIM-Signature'.", "554 unable"),
    (400, "BadRequestException", "Empty header names are illegal.", "554 unable"),
    (400, "BadRequestException", "Extra route-addr", "554 unable"),
    (400, "BadRequestException", "Missing final '@domain'", "554 unable"),
    (400, "BadRequestException", "Local address contains control or whitespace", "554 unable"),
    # doubleunion/arooo#243, and a user's notes on a trial with large messages
    (400, "BadRequestException", "Recipient count exceeds 50.", "451 unknown"),
    (400, "BadRequestException", "Message length is more than 41943040 bytes", "552 unable"),
]
MAILGUN = [
    # mailgun/mailgun-java#50, TryGhost/Ghost#24494, mailgun/mailgun-php#787
    (420, "", f"{BARRED}: recipient limit exceeded, try again after {SOON}", "454 rate, wait 30"),
    (420, "", f"{BARRED}: recipient limit exceeded", "454 rate"),
    (400, "", "Rejected: Only 10 recipients per request is allowed on probation.", "451 unknown"),
    # theoomoregbee/US-visa-appointment-notifier#5, mailgun/mailgun-php#587, mailgun/mailgun-js-boland#67
    (403, "", f"{BARRED}: Sandbox subdomains are for test purposes only.", "451 account"),
    (400, "", "Sandbox subdomains are for test purposes only.", "451 account"),
    (413, None, "<html><head><title>413 Request Entity Too Large</title>", "552 unable"),
    # The list "Error Codes Library - Mailgun" in the help centers of products that send with Mailgun
    (429, "", f"{BARRED}: request limit exceeded, try again after {SOON}", "454 rate, wait 30"),
    (429, "", f"{BARRED}: bytes limit exceeded, try again after {SOON}", "454 rate, wait 30"),
    (403, "", f"{BARRED} large batches yet", "451 unknown"),
    (400, "", "Too many recipients; max is 1000", "451 unknown"),
    (400, "", f"{BARRED}: Free accounts are for test purposes only.", "451 account"),
    (400, "", f"{BARRED}: The domain is unverified and requires DNS configuration.", "451 account"),
    (400, "", f"{BARRED}: Please activate your Mailgun account.", "451 account"),
    (403, "", "Rejected: IP 192.0.2.1 can't be used to send the message", "451 account"),
    (404, "", "Domain not found: a.org", "451 account"),
    (401, None, "Forbidden", "login-refused"),
    (400, "", "to parameter is not a valid address. please check documentation", "550 recipient"),
    (400, "", "from parameter is not a valid address. please check documentation", "554 unable"),
    (400, "", "from parameter is missing", "554 unable"),
    (413, "", "request size exceeds 52.4MiB limit", "552 unable"),
    (500, "", "Internal Server Error", "in-doubt"),
]
GRAPH = [
    # The statuses in Microsoft's page on error responses that say nothing against the message
    *((status, "notAllowed", "", "hop-tempfail") for status in (405, 406, 409, 410, 411, 412, 415, 423, 501)),
    (507, "quotaLimitReached", "", "451 account"),
    (509, "activityLimitReached", "", "454 rate"),
    # O365/python-o365#500, alcionai/corso#3695, OfficeDev/outlook-dev-docs#144
    (429, "ApplicationThrottled", "Application is over its IncomingBytes limit.", "454 rate"),
    (429, "ApplicationThrottled", "Application is over its MailboxConcurrency limit.", "454 rate"),
    (429, "ErrorTooManyObjectsOpened", "Too many concurrent connections opened.", "454 rate"),
    # Responses that are quoted in the source code of mail clients
    (429, "ErrorExceededMessageLimit", "Daily Message/Recipient limit exceeded.", "454 rate for a day"),
    (554, "ErrorMessageSubmissionBlocked", "Follow the instructions in your Inbox", "451 account"),
    (400, "AuthenticationError", "Error authenticating with resource", "login-refused"),
    # Microsoft Q&A, questions 5629476 and 2286986: the mail was sent in spite of an UnknownError or a 504
    (503, "ErrorServerBusy", "", "454 rate"),
    (503, "CommandConcurrencyLimitReached", "", "454 rate"),
    (503, "UnknownError", "", "in-doubt"),
    (504, "UnknownError", "", "in-doubt"),
    (500, "ErrorInternalServerError", "", "in-doubt"),
    # microsoftgraph/microsoft-graph-explorer-v4#3143
    (503, "MailboxInfoStale", "Target resource is currently on backend 'Unknown'", "hop-tempfail"),
    # iyear/E5SubBot#39, MicrosoftDocs/azure-docs#32957, microsoftgraph/aspnet-snippets-sample#25
    (404, "MailboxNotEnabledForRESTAPI", "The mailbox is either inactive or soft-deleted", "451 account"),
    (401, "OrganizationFromTenantGuidNotFound", "The tenant does not exist.", "login-refused"),
    (404, "ErrorInvalidUser", "The requested user is invalid.", "451 account"),
    # microsoftgraph/microsoft-graph-docs-contrib#6882, #7483, #3079 (for a large message) and #7401
    (404, "ResourceNotFound", "Resource could not be discovered.", "451 account"),
    (403, "ErrorQuotaExceeded", "", "451 account"),
    (200, None, "", "in-doubt"),
    (403, "ErrorSendAsDenied", "does not have the right to send mail on behalf of", "550 sender"),
    # Azure/Microsoft365R#110, and the reference of sendMail
    (400, "ErrorInvalidRecipients", "At least one recipient is not valid.", "550 recipient"),
    (400, "ErrorMimeContentInvalidBase64String", "Invalid base64 string for MIME content.", "554 unable"),
]
GMAIL = [
    # Google's guide "Resolve errors", levz0r/gmail-tester#23, mxngls/gmail-cleaner#5
    (429, "rateLimitExceeded", "User-rate limit exceeded.  Retry after 2026-01-01T00:15:00.196Z", "454 rate, wait 900"),
    (429, "rateLimitExceeded", "Resource has been exhausted (e.g. check quota).", "454 rate"),
    (403, "rateLimitExceeded", "Quota exceeded for limit 'Queries per minute per user'", "454 rate"),
    (403, "userRateLimitExceeded", "User Rate Limit Exceeded", "454 rate"),
    (403, "dailyLimitExceeded", "Daily Limit Exceeded", "454 rate for a day"),
    (403, "domainPolicy", "", "451 account"),
    (401, "authError", "Invalid Credentials", "login-refused"),
    # WPManageNinja/fluent-smtp#152, googleapis/google-api-python-client#2723, home-assistant/core#87920
    (400, "failedPrecondition", "Mail service not enabled", "451 account"),
    (400, "failedPrecondition", "Precondition check failed.", "451 account"),
    (403, "forbidden", "Delegation denied for app@example.org", "451 account"),
    # googleworkspace/python-samples#520, amd/gaia#2116
    (403, "insufficientPermissions", "Request had insufficient authentication scopes.", "451 account"),
    (403, "accessNotConfigured", "Gmail API has not been used in project 1", "451 account"),
    # langchain-ai/agents-from-scratch#47, home-assistant/home-assistant.io#37853, and the code of a mail importer
    (400, "invalidArgument", "Invalid To header", "550 recipient"),
    (400, "invalidArgument", "Invalid CC header", "550 recipient"),
    (400, "invalidArgument", "Invalid From header", "554 unable"),
    # googleapis/google-api-dotnet-client#856 and #804, jennybc/send-email-with-r#6
    (400, "badRequest", "Request payload size exceeds the limit: 1048576 bytes.", "554 size"),
    (400, None, "<HTML><HEAD><TITLE>Bad Request</TITLE></HEAD>", "451 unknown"),
    (413, None, "", "552 unable"),
    # googleapis/google-api-java-client#943. According to google/rpc/code.proto, a 503 is not always safe to repeat.
    (500, "backendError", "Backend Error", "in-doubt"),
    (503, "backendError", "", "in-doubt"),
]
ROWS = {"ses": SES, "mailgun": MAILGUN, "graph": GRAPH, "gmail": GMAIL}


def build_response(protocol: str, status: int, name: str | None, text: str) -> Response:
    """Build an error in the provider's format, or with `text` as the whole body if `name` is None."""
    if name is None:
        return Response(status, body=text.encode())
    body = {
        "graph": {"error": {"code": name, "message": text}},
        "gmail": {"error": {"code": status, "message": text, "errors": [{"reason": name}]}},
    }.get(protocol, {"message": text})
    return Response(status, {"x-amzn-errortype": name} if protocol == "ses" else {}, json.dumps(body).encode())


def read(protocol: str, response: Response) -> str:
    """Describe the result of an attempt that gets this response, in the form of the tables."""
    answer = results.read_answer(APIS[protocol], response, b"")
    description = results.describe(response, answer, Credentials("dummy"))
    wait_s = results.find_wait_s(response, description, NOW)
    result = results.build_result(answer, description, wait_s, ["ann@example.net"], SHIPPED_READER, ReplyContext())
    if result.reading is None:
        return f"{result.reply.code} unable" if result.unable else result.kind.value
    period = " for a day" if result.reading.period_s == 86400 else ""
    wait = f", wait {result.retry_after_s:.0f}" if result.retry_after_s else ""
    return f"{result.reply.code} {result.reading.about}{period}{wait}"


@pytest.mark.parametrize("protocol", ROWS)
def test_reported_responses_are_read_as_an_operator_would_read_them(protocol: str) -> None:
    found = [(*row[:3], read(protocol, build_response(protocol, *row[:3]))) for row in ROWS[protocol]]
    assert found == ROWS[protocol]


@pytest.mark.parametrize(
    ("status", "name", "words"),
    [
        (401, "invalid_client", "AADSTS7000222: Keys expired.\r\nTrace ID: 1"),  # microsoft/botframework-sdk#6221
        (400, "invalid_grant", "AADSTS700082: The refresh token has expired"),  # blobfile/blobfile#93
        (400, "invalid_resource", "AADSTS500011: The resource principal was not found"),  # backstage/backstage#26017
        (400, "invalid_grant", "Token has been expired or revoked."),  # from Google, in AlphaTiles/AlphaTiles#107
    ],
)
async def test_an_error_of_the_token_endpoint_is_shown_on_one_line_and_causes_a_pause(
    tmp_path: Path, status: int, name: str, words: str
) -> None:
    async with open_endpoint(tmp_path) as endpoint:
        endpoint.status, endpoint.answer = status, {"error": name, "error_description": words}
        with pytest.raises(TokenFault) as caught:
            await AccessTokens(Clock()).get(endpoint.settings)
    assert str(caught.value) == f"the token endpoint answers {status} {name} " + words.replace("\r\n", " ")
    assert caught.value.retry_after_s == RETRY_S


def test_words_that_a_provider_repeats_from_the_header_have_no_meaning() -> None:
    response = build_response("mailgun", 400, "", "Invalid tag 'domain not found'")
    assert results.read_answer(APIS["mailgun"], response, b"X-Tag: domain not found\r\n").meaning is Meaning.UNCLEAR


def test_a_success_with_retry_after_is_not_sent_again() -> None:  # microsoftgraph/msgraph-sdk-java#1487
    assert read("graph", Response(202, {"retry-after": "5"})) == "accepted"
