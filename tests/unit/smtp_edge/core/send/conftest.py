"""The clock and the certificates for tests of the SMTP client."""

import ssl
from pathlib import Path

import pytest

from tests.support.parts.listening import write_certificate
from tests.support.servers import certificates
from tests.unit.smtp_edge.core.send.mx_lab import Keys


@pytest.fixture(autouse=True)
def steady(steady_monotonic: None) -> None:
    """Put `time.monotonic`, by which transactions time out, on the event loop's clock."""


@pytest.fixture
def keys(tmp_path: Path) -> Keys:
    root = certificates.issue("root", ca=True)
    leaf = certificates.issue("a.test", root, names=("a.test",))
    ca = tmp_path / "ca.pem"
    ca.write_bytes(root.pem)
    return Keys(root, leaf, certificates.server_context(leaf.write(tmp_path / "a.pem", root)), ca)


@pytest.fixture
def server_context(tmp_path: Path) -> ssl.SSLContext:
    certificate, key, _ = write_certificate(tmp_path)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(certificate, key)
    return context
