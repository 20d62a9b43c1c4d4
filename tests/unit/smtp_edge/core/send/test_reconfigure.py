"""Other settings while mail goes out: they count from the next connection on, and no old one carries further mail."""

import asyncio
import json
import random
import ssl
from datetime import UTC, datetime
from pathlib import Path

import pytest

from gossip.pki.identity import Authority
from router.decision import Hop, OutcomeKind
from smtp_edge.config.settings import Settings
from smtp_edge.config.values.section import parse_section
from smtp_edge.core.send.attempt import DeliveryJob, DeliveryTarget
from smtp_edge.core.send.outbound import Outbound
from smtp_edge.core.send.tls.mta_sts import CachedPolicy, Mode, MtaStsPolicy, pack
from smtp_edge.core.send.tls.mta_sts_cache import FILE
from smtp_edge.envelope import Envelope, MailData, Recipient
from tests.support.parts.clients import build_target
from tests.support.parts.listening import build_identity
from tests.unit.smtp_edge.core.send.sending import send_and_wait
from tests.unit.smtp_edge.core.send.servers import HANG, Script, SmtpServer, smtp_server
from tests.waiting import LIMIT_S

BODY = b"Subject: x\r\n\r\nhello\r\n"


def build_settings(folder: Path, **sections: object) -> Settings:
    host = {"name": "sink", "host": "127.0.0.1"}
    route = {"via": ["sink"]}
    return parse_section(
        Settings, {"node": {"name": "n", "data_dir": folder}, "smart_host": [host], "route": [route], **sections}
    )


def build_outbound(settings: Settings) -> Outbound:
    identity = build_identity(Authority.create("test", at=datetime.now(UTC)), "n")
    return Outbound(
        settings,
        hostname="before.test",
        identity=identity,
        clock=lambda: datetime.now(UTC),
        rng=random.Random(1),
    )


def target(server: SmtpServer, tls: str = "none", ca: Path | None = None) -> DeliveryTarget:
    return build_target(Hop.parse("host:sink"), "localhost", server.port, tls=tls, tls_ca=ca)


def job() -> DeliveryJob:
    return DeliveryJob(
        "Q1", Envelope("sue@example.net", (Recipient("ann@example.org"),)), MailData(len(BODY), inline=BODY)
    )


@pytest.mark.rfc("5321 2.3.5")
async def test_idle_connections_are_closed_and_the_next_one_goes_by_the_new_settings(tmp_path: Path) -> None:
    outbound = build_outbound(build_settings(tmp_path))
    async with smtp_server() as server:
        assert (await send_and_wait(outbound.client, target(server), job())).kind is OutcomeKind.ACCEPTED
        outbound.configure(build_settings(tmp_path), hostname="after.test", cache=None)
        assert (await send_and_wait(outbound.client, target(server), job())).kind is OutcomeKind.ACCEPTED
        assert server.seen.connections == 2
        assert server.seen.said("EHLO") == ["EHLO before.test", "EHLO after.test"]
    await outbound.close()


async def test_an_attempt_in_flight_keeps_its_settings_and_then_closes_its_connection(tmp_path: Path) -> None:
    outbound = build_outbound(build_settings(tmp_path))
    script = Script(final=HANG)
    async with smtp_server(script) as server:
        attempt = asyncio.create_task(send_and_wait(outbound.client, target(server), job()))
        async with asyncio.timeout(LIMIT_S):
            while not server.seen.bodies:  # noqa: ASYNC110
                await asyncio.sleep(0.005)
        shorter = build_settings(tmp_path, queue={"attempt_timeout_s": 0.1, "final_timeout_s": 0.1})
        outbound.configure(shorter, hostname="after.test", cache=None)
        assert (await send_and_wait(outbound.client, target(server), job())).kind is OutcomeKind.IN_DOUBT
        assert not attempt.done()  # 300 s, as it began
        attempt.cancel()
        await asyncio.gather(attempt, return_exceptions=True)
    await outbound.close()


async def test_a_connection_that_was_busy_is_not_used_again(tmp_path: Path) -> None:
    outbound = build_outbound(build_settings(tmp_path))

    def configure_meanwhile(_line: str) -> str:
        outbound.configure(build_settings(tmp_path), hostname="after.test", cache=None)
        return "250 2.1.5 Ok"

    async with smtp_server(Script(rcpt=configure_meanwhile)) as server:
        for _ in range(2):
            assert (await send_and_wait(outbound.client, target(server), job())).kind is OutcomeKind.ACCEPTED
        assert server.seen.connections == 2
    await outbound.close()


async def test_the_file_of_an_authority_is_read_again(tmp_path: Path) -> None:
    ca = tmp_path / "ca.crt"
    old, new = (Authority.create(name, at=datetime.now(UTC)) for name in ("old", "new"))
    certificate, key = new.issue("localhost", hosts=["localhost"], at=datetime.now(UTC))
    (tmp_path / "s.crt").write_bytes(certificate + key)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "s.crt")
    outbound = build_outbound(build_settings(tmp_path))
    async with smtp_server(Script(context=context, keywords=("STARTTLS",))) as server:
        ca.write_bytes(old.certificate_pem)
        failed = await send_and_wait(outbound.client, target(server, "starttls", ca), job())
        ca.write_bytes(new.certificate_pem)
        again = await send_and_wait(outbound.client, target(server, "starttls", ca), job())
        outbound.configure(build_settings(tmp_path), hostname="before.test", cache=None)
        result = await send_and_wait(outbound.client, target(server, "starttls", ca), job())
        assert [failed.kind, again.kind, result.kind] == [
            OutcomeKind.TLS_FAILED,
            OutcomeKind.TLS_FAILED,
            OutcomeKind.ACCEPTED,
        ]
    await outbound.close()


async def test_policies_are_there_before_the_first_mail_that_goes_by_them(tmp_path: Path) -> None:
    at = datetime.now(UTC)
    cached = CachedPolicy(MtaStsPolicy(Mode.ENFORCE, ("mx.example.org",), 86400), "a1", at, at)
    (tmp_path / FILE).write_text(json.dumps({"example.org": pack(cached)}))
    outbound = build_outbound(build_settings(tmp_path))
    await outbound.start()
    direct = build_settings(tmp_path, route=[{"via": ["mx"]}])
    keeper = await outbound.prepare(direct)
    assert keeper is not None
    outbound.configure(direct, hostname="n.test", cache=keeper)
    policy = await keeper.find("example.org")
    assert policy is not None
    assert policy.mx == ("mx.example.org",)
    assert await outbound.prepare(direct) is keeper  # what is known stays known
    outbound.configure(build_settings(tmp_path), hostname="n.test", cache=keeper)
    assert await outbound.prepare(build_settings(tmp_path)) is None
    await outbound.close()
