"""The console as a service behind a proxy: only its own users get in, and only operators change things."""

import base64
import json
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from aiohttp import ClientSession, web

from smtp_edge.admin.client.answers import Entry
from smtp_edge.admin.client.cluster import Cluster
from smtp_edge.auth.users import hash_password
from smtp_edge.config.load import ConfigurationError, load_configuration
from smtp_edge.config.sections.console import ConsoleSettings
from smtp_edge.tools.web import access
from smtp_edge.tools.web.live import LivePage
from smtp_edge.tools.web.nodes import Nodes
from smtp_edge.tools.web.server import build_application
from tests.unit.smtp_edge.admin.views import Served

ORIGIN = "https://mail.example.org"
HASH = hash_password("größe")
DRAIN = {"request": {}, "node": "relay-a"}


def log_in(user: str, password: str = "größe", **headers: str) -> dict[str, str]:
    return {"Authorization": f"Basic {base64.b64encode(f'{user}:{password}'.encode()).decode()}", **headers}


@pytest.fixture
async def proxy(served: Served, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[ClientSession]:
    """Provide a client that sends requests as the proxy does. Ann may read, and Sue and Tom are operators."""
    monkeypatch.setattr(access, "FAILURES_PER_CLIENT", 2)
    monkeypatch.setattr("smtp_edge.tools.web.live.SAMPLE_S", 0.05)
    (tmp_path / "users").write_text(f"ann:{HASH}\nsue:{HASH}\ntom:{HASH}\n")
    settings = ConsoleSettings(
        url=f"{ORIGIN}:443/console/",
        users_file=tmp_path / "users",
        operators=("sue", "tom"),
        mail_readers=("ann", "tom"),
    )
    with Cluster([Entry(served.address)]) as cluster:
        application = build_application(LivePage(Nodes(cluster)), access.LoginGate(settings, read_only=False))
        runner = web.AppRunner(application, shutdown_timeout=0.1)
        await runner.setup()
        await web.TCPSite(runner, "127.0.0.1", 0).start()
        async with ClientSession(
            f"http://127.0.0.1:{runner.addresses[0][1]}", headers={"Host": "mail.example.org"}
        ) as it:
            yield it
        await runner.cleanup()


async def get(proxy: ClientSession, path: str, headers: dict[str, str]) -> int:
    async with proxy.get(path, headers=headers) as answer:
        return answer.status


@pytest.mark.slow
async def test_nothing_is_shown_without_a_login(proxy: ClientSession) -> None:
    paths = ["/", "/console/", "/console/main.js", "/console/events", "/search", "/console/none"]
    assert {await get(proxy, path, {}) for path in paths} == {401}
    odd = [{"Authorization": text} for text in ("Basic !", "Basic /w==", "Basic", "Bearer YW5uOg==")]
    assert {await get(proxy, "/", headers) for headers in (*odd, log_in("ann", ""), log_in("eve"))} == {401}


@pytest.mark.slow
async def test_the_proxy_may_keep_or_remove_the_path_but_not_change_the_host(proxy: ClientSession) -> None:
    assert {await get(proxy, path, log_in("ann")) for path in ("/console", "/console/main.js", "/main.js")} == {200}
    assert await get(proxy, "/console/", log_in("ann", Host="127.0.0.1")) == 403


@pytest.mark.slow
@pytest.mark.parametrize(
    ("user", "origin", "status"),
    [("sue", ORIGIN, 200), ("ann", ORIGIN, 403), ("sue", "http://mail.example.org", 403), ("sue", "null", 403)],
)
async def test_only_an_operator_at_the_consoles_own_page_changes_things(
    proxy: ClientSession, served: Served, user: str, origin: str, status: int
) -> None:
    async with proxy.post("/console/call/DrainNode", json=DRAIN, headers=log_in(user, Origin=origin)) as answer:
        assert answer.status == status
    assert bool(served.view.overrides.draining) == (status == 200)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("user", "text"), [("ann", "console.operators"), ("sue", "console.mail_readers"), ("tom", "is not in the queue")]
)
async def test_only_an_operator_who_is_a_mail_reader_gets_to_ask_for_content(proxy, user, text):
    async with proxy.get("/console/content?node=relay-a&id=none", headers=log_in(user)) as answer:
        assert text in await answer.text()


@pytest.mark.slow
async def test_the_open_page_of_a_removed_user_gets_no_more(proxy: ClientSession, tmp_path: Path) -> None:
    async with proxy.get("/console/events", headers=log_in("ann")) as events:
        async for line in events.content:
            if line.startswith(b"data: ") and "relays" in (page := json.loads(line[6:])):
                break
        assert (page["user"], page["read_only"]) == ("ann", True)
        assert page["relays"][0]["certificate_ends_at"].endswith("Z")
        (tmp_path / "users").write_text(f"sue:{HASH}\n")
        await events.read()  # it returns when the stream ends
    (tmp_path / "users").unlink()
    assert await get(proxy, "/console/", log_in("sue")) == 503


@pytest.mark.slow
async def test_a_client_that_guesses_is_blocked_and_others_behind_the_proxy_are_not(proxy: ClientSession) -> None:
    guesser = {"X-Forwarded-For": "192.0.2.2, 192.0.2.1"}
    statuses = [await get(proxy, "/", log_in("ann", password, **guesser)) for password in ("a", "b", "größe")]
    assert statuses == [401, 401, 429]
    assert await get(proxy, "/", log_in("ann", **{"X-Forwarded-For": "192.0.2.2"})) == 200


def test_the_logins_for_mail_cannot_be_those_of_the_console(tmp_path: Path) -> None:
    (tmp_path / "link").symlink_to("users")
    text = 'node.name = "a"\nconsole.users_file = "link"\n[[listener]]\nauth_users = "users"\n'
    (tmp_path / "node.toml").write_text(text)
    with pytest.raises(ConfigurationError, match="also has the logins for mail"):
        load_configuration(tmp_path / "node.toml", files=False)
