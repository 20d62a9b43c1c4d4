"""Each parser that gives a stranger's text to the `email` package stays within a cap on memory and processor time.

The package takes quadratic time for some inputs, and recurses for others. Each parser runs in a process of its own,
which the kernel ends at the caps. They are many times what the parsers need, and far below what an unbounded one does.
"""

import ast
import contextlib
import itertools
import resource
import subprocess
import sys
from collections.abc import Callable, Iterator
from datetime import UTC, datetime
from pathlib import Path

import pytest

from smtp_edge.base.runtime.http_client import parse_retry_after
from smtp_edge.base.smtp import report_mail
from smtp_edge.base.smtp.headers.subject import find_subject
from smtp_edge.config.provider_demands import list_demanded_providers
from smtp_edge.features.builtin_sinks.lists import held_copy, posts, requests
from smtp_edge.features.builtin_sinks.lists.addresses import Role
from smtp_edge.features.builtin_sinks.replication import applier, table_changes
from smtp_edge.features.canary import message as canary
from smtp_edge.features.provider_apis import header_rule

ROOT = Path(__file__).parents[3]
PROCESSOR_S_MAX = 3
"""The cap for each input."""
MEMORY_BYTES_MAX = 256 * 2**20
TOKEN = b"canary" + b"0" * 54


def list_values(size_bytes: int) -> Iterator[bytes]:
    """Yield the worst values of a header field that are known."""
    for start, unit, end in (
        (b'multipart/mixed; a="', b";", b""),
        (b"multipart/mixed", b"; a*0*=b", b""),
        (b"", b"=?", b""),
        (b"", b"=?a?q?a?= ", b""),
        (b"", b"=?a?q?", b""),
        (b"=?punycode?q?a-", b"9", b"?="),
        (b"=?idna?q?xn--a-", b"9", b"?="),
        (b"", b"(", b""),
        (b"", b'"', b""),
        (b"", b"[", b""),
        (b"", b"=?a?q?a?= <a@b.c>,", b""),
        (b"", b"1 ", b""),
        (b"", b"\r\n a", b""),
    ):
        yield start + unit * (size_bytes // len(unit) - 100) + end


def list_messages(size_bytes: int) -> Iterator[bytes]:
    """Yield the worst messages that are known."""
    subject = b"Subject: smtpmesh canary " + TOKEN + b"\r\n"
    for value in list_values(size_bytes):
        for name in (b"Content-Type", b"Subject", b"From", b"To"):
            yield name + b": " + value + b"\r\n" + subject + b"\r\nHello\r\n"
    report = b"Content-Type: multipart/report; boundary=x\r\n\r\n"
    for start, unit in (
        (b"", b"a:\r\n"),
        (b"", b"Content-Type: message/rfc822\r\n\r\n"),
        (b"Content-Type: application/json\r\n\r\n", b"\n"),
        (b"Content-Type: text/plain; charset=punycode\r\n\r\na-", b"9"),
        (b"Content-Type: text/plain; charset=idna\r\n\r\nxn--a-", b"9"),
        (b"\r\n", b"This is a test message. It shows that the smart host "),
        (report, b"--x\r\n\r\n"),
        (report, b'--x\r\nContent-Type: multipart/mixed; a="' + b";" * 2000 + b"\r\n\r\n"),
        (report + b"--x\r\nContent-Type: message/delivery-status\r\n\r\n", b"a:\r\n\r\n"),
    ):
        yield subject + start + unit * (size_bytes // len(unit) - 100)


def read_change(content: bytes) -> None:
    with contextlib.suppress(table_changes.Poisoned):
        table_changes.read_document(content, b"secret")


PARSERS: dict[str, tuple[Callable[[bytes], object], Iterator[bytes]]] = {
    "base/runtime/http_client.py": (
        lambda value: parse_retry_after(value.decode(), datetime.now(UTC)),
        list_values(8192),
    ),
    "base/smtp/report_mail.py": (report_mail.parse_report_mail, list_messages(report_mail.READ_BYTES_MAX)),
    "base/smtp/headers/subject.py": (find_subject, list_messages(2**20)),
    "config/provider_demands.py": (
        lambda value: list_demanded_providers(b"X-SMTPAPI: " + value),
        itertools.chain(list_values(4096), list_values(2**20)),
    ),
    "features/builtin_sinks/lists/requests.py": (
        lambda content: requests.read_commands(Role.REQUEST, "", content, ""),
        list_messages(requests.READ_BYTES_MAX),
    ),
    "features/builtin_sinks/lists/posts.py": (
        lambda value: posts.read_subject({"subject": value.decode()}),
        list_values(2**20),
    ),
    "features/builtin_sinks/lists/held_copy.py": (
        lambda post: held_copy._build_excerpt([post]),
        list_messages(8 * requests.TEXT_BYTES_MAX),
    ),
    "features/builtin_sinks/replication/table_changes.py": (read_change, list_messages(applier.SIZE_BYTES_MAX)),
    "features/canary/message.py": (canary.find_sighting, list_messages(canary.READ_BYTES_MAX)),
    "features/provider_apis/header_rule.py": (
        lambda content: header_rule.Message.split(content).find_visible(),
        list_messages(header_rule.FIELD_BYTES_MAX),
    ),
}
"""For each module below `smtp_edge`, its parser and inputs of the largest size that it gets."""
WITHOUT_STRANGERS = {
    "admin/client/times.py": "it parses an operator's argument",
    "base/smtp/mime/bounded_parser.py": "its callers are tested",
    "base/smtp/mime/transfer_encoding.py": "it decodes parts that its callers have parsed, which are tested",
    "tools/submit.py": "it builds an operator's message",
    "features/builtin_sinks/lists/notices.py": "it builds messages from checked addresses and short subjects",
    "features/notify/mailbox.py": "it builds messages from configured addresses and short titles",
    "testing/fixture/values.py": "it parses the mail that a test has sent, in the process of that test",
}
HARMLESS_NAMES = {"format_datetime"}


def uses_email(path: Path) -> bool:
    for node in ast.walk(ast.parse(path.read_text())):
        if isinstance(node, ast.Import) and any(alias.name.partition(".")[0] == "email" for alias in node.names):
            return True
        if isinstance(node, ast.ImportFrom) and {alias.name for alias in node.names} - HARMLESS_NAMES:
            module = node.module or ""
            if module.partition(".")[0] == "email" or module.endswith(".bounded_parser"):
                return True
    return False


@pytest.mark.slow
def test_every_module_that_parses_with_the_package_is_listed() -> None:
    package = ROOT / "smtp_edge"
    candidates = (
        path for path in package.rglob("*.py") if b"email" in path.read_bytes() or b"_parser" in path.read_bytes()
    )
    assert {str(path.relative_to(package)) for path in candidates if uses_email(path)} == {*PARSERS, *WITHOUT_STRANGERS}


@pytest.mark.slow
def test_the_worst_inputs_stay_within_the_caps() -> None:
    done = subprocess.run([sys.executable, "-m", __name__], cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, f"at {done.stdout.splitlines()[-1:]}: {done.stderr[-1000:]}"


def parse_under_caps() -> None:
    """Give each parser its inputs, and print the beginning of each input first."""
    used_bytes = int(Path("/proc/self/statm").read_text().split()[0]) * resource.getpagesize()
    resource.setrlimit(resource.RLIMIT_AS, (used_bytes + MEMORY_BYTES_MAX, resource.RLIM_INFINITY))
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    for name, (parse, inputs) in PARSERS.items():
        for content in inputs:
            used_s = int(sum(resource.getrusage(resource.RUSAGE_SELF)[:2]))
            resource.setrlimit(resource.RLIMIT_CPU, (used_s + 1 + PROCESSOR_S_MAX, resource.RLIM_INFINITY))
            print(name, content[:160], flush=True)
            parse(content)


if __name__ == "__main__":
    parse_under_caps()
