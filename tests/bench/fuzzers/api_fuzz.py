"""Coverage-guided fuzzing of the header rule, and of the readers of the responses of providers' APIs.

    python3 deploy/run.py bench api_fuzz [--minutes 10] [--keep FOLDER]
    python3 deploy/run.py bench api_fuzz --replay FILE

An input is used both as a message and as the body of a response. tests/bench/lab/fuzzing.py describes a run.
"""

import email
import email.utils
from datetime import UTC, datetime
from pathlib import Path

from tests.bench.lab.fuzzing import Target, main

SEEDS = (
    b'To: "Doe, Ann" <ann@example.net>,\r\n Team: bob@example.net (Bob);\r\nBcc: eve@example.com\r\n\r\nhi\r\n',
    b"Cc: =?utf-8?q?J=C3=B6rg?= <ann@example.net>\r\nResent-To: eve@example.com\r\n\r\n",
    b'{"error": {"code": "a", "message": "Retry after 2026-01-01T00:00:00.000Z", "errors": [{"reason": "b"}]}}',
    b'{"id": "<a>", "__type": "a#Throttling", "message": "again in 5 seconds", "SendQuota": {"MaxSendRate": 1.0}}',
)
RECIPIENTS = ("ann@example.net", "bob@example.net")
STATUSES = (200, 400, 429, 503)


def one_input(data: bytes) -> None:
    """Check that a message reaches only its recipients, and that any response becomes a result."""
    from smtp_edge.base.replies.reader import SHIPPED_READER, ReplyContext
    from smtp_edge.features.provider_apis import results, ses
    from smtp_edge.features.provider_apis.client import APIS
    from smtp_edge.features.provider_apis.header_rule import Message
    from smtp_edge.features.provider_apis.provider import Credentials, Response

    message = Message.split(data)
    if message.is_well_formed():
        visible = message.find_visible()
        sent = message.address_to(RECIPIENTS, visible if visible is not None and visible <= {*RECIPIENTS} else None)
        header = email.message_from_string(sent.decode("latin-1"))
        fields = [field for name in ("to", "cc", "bcc", "resent-to") for field in header.get_all(name, [])]
        reached = {address.lower() for field in fields for _, address in email.utils.getaddresses([field]) if address}
        assert reached == {*RECIPIENTS}
    response = Response(STATUSES[len(data) % len(STATUSES)], body=data)
    ses.read_limits(response)
    for api in APIS.values():
        answer = results.read_answer(api, response, data[:40])
        description = results.describe(response, answer, Credentials("dummy"))
        wait_s = results.find_wait_s(response, description, datetime(2026, 1, 1, tzinfo=UTC))
        result = results.build_result(answer, description, wait_s, RECIPIENTS, SHIPPED_READER, ReplyContext())
        assert b"\n" not in f"{result.reply} {result.reason}".encode()


def seeds(folder: Path) -> int:
    """Write the first inputs into a folder, and return their number."""
    for number, content in enumerate(SEEDS):
        (folder / f"api-{number}").write_bytes(content)
    return len(SEEDS)


TARGET = Target(
    name="api_fuzz",
    one_input=one_input,
    seeds=seeds,
    instrumented=("smtp_edge.features.provider_apis",),
    modules=("smtp_edge.features.provider_apis.client",),
    bytes_max=1000,
    holds="a message reaches exactly its recipients, and every response becomes a result",
)

if __name__ == "__main__":
    main(TARGET, __doc__)
