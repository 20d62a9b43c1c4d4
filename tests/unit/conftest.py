"""Settings for all unit tests."""

from collections.abc import Iterator

import pytest

from tests.support.servers.certificates import issue
from tests.waiting import LIMIT_S


@pytest.fixture(scope="package", autouse=True)
def _no_public_authorities(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    """Replace the system's file of certificate authorities, which each TLS context would parse anew, by one authority.

    Without any, `check-config` would warn on some machines.
    """
    bundle = tmp_path_factory.mktemp("authorities") / "bundle.pem"
    bundle.write_bytes(issue("system authority", ca=True).pem)
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("SSL_CERT_FILE", str(bundle))
        yield


@pytest.fixture(scope="package", autouse=True)
def _quick_writers() -> Iterator[None]:
    """Do not wait for the rest of a file that a test has shortened."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("smtp_edge.base.runtime.watched_files.REWRITE_S", 0.01)
        yield


@pytest.fixture(scope="package", autouse=True)
def _patient_admin_calls() -> Iterator[None]:
    """Give admin calls as much time as other waits."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("smtp_edge.admin.client.node_client.TIMEOUT_S", LIMIT_S)
        yield
