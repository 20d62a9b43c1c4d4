"""Old devices: TLS 1.0 for the networks that the listener lists, and for nobody else."""

import ssl
from pathlib import Path

import pytest

from tests.support.parts.listening import open_listener, write_certificate


def build_old_client(trust: ssl.SSLContext) -> ssl.SSLContext:
    """Speaks TLS 1.0 only."""
    trust.set_ciphers("DEFAULT:@SECLEVEL=0")
    trust.minimum_version = trust.maximum_version = ssl.TLSVersion.TLSv1
    return trust


@pytest.mark.filterwarnings("ignore:ssl.TLSVersion:DeprecationWarning")  # the test needs an old version
@pytest.mark.parametrize("tls", ["starttls", "implicit"])
@pytest.mark.parametrize(("network", "works"), [("127.0.0.1", True), ("127.0.0.2", False)])
async def test_tls_1_0_is_spoken_with_listed_networks_only(tmp_path: Path, tls: str, network: str, works: bool) -> None:
    certificate, key, trust = write_certificate(tmp_path)
    trust.check_hostname = False
    old = build_old_client(trust)
    settings = {"tls": tls, "certificate": certificate, "key": key, "legacy_networks": [network]}
    async with open_listener(tmp_path, None, **settings) as listener:
        try:
            client = await listener.dial(old if tls == "implicit" else None)
            await client.hello()
            if tls == "starttls":
                await client.secure(old)
            version = client.writer.get_extra_info("ssl_object").version()
        except ssl.SSLError, ConnectionError:
            version = ""
        assert version == ("TLSv1" if works else "")


@pytest.mark.parametrize(("version_min", "works"), [("1.2", True), ("1.3", False)])
async def test_a_listener_can_refuse_tls_1_2(tmp_path: Path, version_min: str, works: bool) -> None:
    certificate, key, trust = write_certificate(tmp_path)
    trust.check_hostname, trust.maximum_version = False, ssl.TLSVersion.TLSv1_2
    settings = {"tls": "implicit", "certificate": certificate, "key": key, "tls_version_min": version_min}
    async with open_listener(tmp_path, None, **settings) as listener:
        try:
            version = (await listener.dial(trust)).writer.get_extra_info("ssl_object").version()
        except ssl.SSLError, ConnectionError:
            version = ""
        assert version == ("TLSv1.2" if works else "")
