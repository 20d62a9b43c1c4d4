"""A node warns of a DKIM record that is missing or wrong, and failing DNS is no evidence either way."""

from pathlib import Path

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from msgspec.structs import replace

from smtp_edge.base.dns.answer import DnsAnswer
from smtp_edge.base.dns.client import DnsClient
from smtp_edge.base.monitoring.problems import Problems
from smtp_edge.config.settings import DnsSettings, NodeSettings, Settings, SinkSettings
from smtp_edge.setup.dkim import format_record
from smtp_edge.setup.dkim_check import RIGHT_S, DkimCheck

NAME = "mesh._domainkey.example.org"


def write_key(path: Path) -> DnsAnswer:
    key = Ed25519PrivateKey.generate()
    path.write_bytes(key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()))
    return DnsAnswer(NAME, NAME, (format_record(NAME, key.public_key()).split('"')[1],))


async def test_only_a_certain_answer_begins_or_ends_the_finding(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    right = write_key(tmp_path / "key")
    sink = SinkSettings("dkim", with_={"domain": "example.org", "selector": "mesh", "key": str(tmp_path / "key")})
    settings = Settings(NodeSettings(name="a"), sink=(sink,))
    problems = Problems()
    now = 0.0
    check = DkimCheck(lambda: settings, problems, lambda: now)

    async def see(answer: DnsAnswer | None, after_s: float = RIGHT_S) -> str:
        async def query(*_: object) -> tuple[DnsAnswer, int]:
            if answer is None:
                raise TimeoutError
            return answer, 60

        nonlocal now
        now += after_s
        monkeypatch.setattr(DnsClient, "query", query)
        await check.check()
        return "".join(finding.text for finding in problems.current())

    missing = DnsAnswer(NAME, NAME, exists=False)
    assert await see(None) == ""
    assert await see(DnsAnswer(NAME, NAME, exists=False, certain=False)) == ""
    assert "has no TXT record" in await see(missing)
    assert "has no TXT record" in await see(None)
    assert await see(right) == ""
    assert await see(missing, after_s=1) == "", "it is not due"
    write_key(tmp_path / "new")
    (tmp_path / "new").replace(tmp_path / "key")
    assert "has another key" in await see(right, after_s=1)
    settings = replace(settings, dns=DnsSettings(check_dkim=False))
    assert await see(missing) == ""
