"""A private authority is trusted alike under every Python, and a file that cannot be used is named with the cause."""

import asyncio
import errno
import re
import ssl
from collections.abc import Callable
from pathlib import Path
from unittest.mock import Mock

import pytest
from cryptography.hazmat.primitives.serialization import BestAvailableEncryption, Encoding, PrivateFormat

from gossip.pki.identity import IdentityError, TrustBundle, find_key_file_fault
from smtp_edge.base.runtime import tls_context
from smtp_edge.base.runtime.tls_context import add_certificate, create_client_context
from smtp_edge.core.send.credential_files import CredentialFiles
from smtp_edge.features.builtin_sinks.dkim.keys import load_key
from smtp_edge.features.builtin_sinks.mtahooks import MTAHooks
from smtp_edge.setup.preflight import _warn_authorities
from smtp_edge.sinks.message.smime import SmimeIdentity
from tests.repository.monitoring_files import ROOT
from tests.support.servers.certificates import issue, server_context


@pytest.mark.parametrize(("trusted", "accepted"), [("root", True), ("issuing", True), ("other", False)])
async def test_any_authority_of_the_chain_can_be_trusted(tmp_path: Path, trusted: str, accepted: bool) -> None:
    root = issue("root", ca=True, key_usage=False)  # Python 3.13 demands a key usage by default
    pairs = {"root": root, "issuing": issue("issuing", root, ca=True), "other": issue("issuing", root, ca=True)}
    own = issue("host", pairs["issuing"], addresses=("127.0.0.1",)).write(tmp_path / "host.pem", pairs["issuing"])
    (ca := tmp_path / "ca.pem").write_bytes(pairs[trusted].pem)
    async with await asyncio.start_server(lambda _, it: it.close(), "127.0.0.1", 0, ssl=server_context(own)) as server:
        try:
            _, writer = await asyncio.open_connection(*server.sockets[0].getsockname(), ssl=create_client_context(ca))
        except ssl.SSLCertVerificationError:
            assert not accepted
        else:
            writer.close()
            assert accepted


READERS: dict[str, Callable[[Path], object]] = {
    "authority": lambda path: CredentialFiles().create_context(path),
    "client": lambda path: CredentialFiles().add_certificate(create_client_context(), path, None),
    "sink": lambda path: MTAHooks("https://hooks.test", ca_file=str(path)),
    "cluster": TrustBundle.load,
    "dkim": load_key,
    "smime": lambda path: SmimeIdentity.load(path, path),
}


@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-be"])
@pytest.mark.parametrize("reader", READERS)
def test_every_reader_of_pem_names_utf_16(tmp_path: Path, reader: str, encoding: str) -> None:
    path = issue("host").write(tmp_path / "host.pem")
    path.write_text(path.read_text(), encoding)
    with pytest.raises((OSError, ValueError, IdentityError), match=re.escape(f"{path} is saved as UTF-16")):
        READERS[reader](path)


@pytest.mark.parametrize("cause", ["has an encrypted key", "is binary", "is not the key of", "cannot be read"])
def test_a_key_that_cannot_be_used_is_named(tmp_path: Path, cause: str) -> None:
    pair, key = issue("host"), tmp_path / "host.key"
    contents = {
        "has an encrypted key": pair.key.private_bytes(
            Encoding.PEM, PrivateFormat.PKCS8, BestAvailableEncryption(b"x")
        ),
        "is binary": pair.der,
        "is not the key of": issue("other").write(tmp_path / "other.pem").read_bytes(),
    }
    if cause in contents:
        key.write_bytes(contents[cause])
    with pytest.raises(OSError, match=re.escape(f"{key} {cause}")):
        add_certificate(ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), pair.write(tmp_path / "host.pem"), key)


@pytest.mark.parametrize("has_bundle", [True, False])
def test_a_python_without_authorities_finds_those_of_the_system(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_bundle: bool
) -> None:
    (tmp_path / "bundle").write_bytes(issue("root", ca=True).pem)
    paths = ssl.get_default_verify_paths()._replace(cafile=None, capath=None)
    monkeypatch.setattr(ssl, "get_default_verify_paths", lambda: paths)
    monkeypatch.setattr(ssl.SSLContext, "set_default_verify_paths", lambda _: None)
    monkeypatch.setattr(tls_context, "BUNDLES", [str(tmp_path / "missing"), *[str(tmp_path / "bundle")] * has_bundle])
    for name in ("SSL_CERT_FILE", "SSL_CERT_DIR"):
        monkeypatch.delenv(name, raising=False)
    assert ["trusts no CA" in text for text in _warn_authorities()] == [True] * (not has_bundle)


def test_a_full_shared_memory_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr("os.memfd_create", raising=False)
    monkeypatch.setattr("os.posix_fallocate", Mock(side_effect=OSError(errno.ENOSPC, "No space left on device")))
    assert re.search(r"space in /dev/shm .*: No space left", find_key_file_fault())


@pytest.mark.slow
def test_no_other_module_relies_on_the_defaults_of_python() -> None:
    calls = re.compile(r"create_default_context\(|load_cert_chain\(")
    assert [it.name for it in (ROOT / "smtp_edge").rglob("*.py") if calls.search(it.read_text())] == ["tls_context.py"]
