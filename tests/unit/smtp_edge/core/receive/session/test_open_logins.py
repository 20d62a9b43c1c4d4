"""The login of an open session lasts only while the listener admits it."""

import base64
from contextlib import asynccontextmanager
from dataclasses import replace
from unittest.mock import AsyncMock, Mock

import pytest

from smtp_edge.auth.users import hash_password
from smtp_edge.core.receive.session.auth import RECHECK_S, RIGHT, Credentials, OpenLogin
from smtp_edge.envelope import Client
from smtp_edge.features.http.session import RememberedLogin
from smtp_edge.reply import Goodbye
from tests.support.parts.listening import open_listener

MAIL = "MAIL FROM:<shop@example.org>"


@pytest.fixture
def write_users(tmp_path, monkeypatch):
    monkeypatch.setattr("smtp_edge.auth.users.COST_LOG2", 2)

    def write(line, password="old"):
        (tmp_path / "new").write_text(line.format(hash_password(password)) + "\n")
        (tmp_path / "new").rename(tmp_path / "users")

    write("shop:{}")
    return write


@pytest.fixture
def logged_in(tmp_path, write_users):
    @asynccontextmanager
    async def log_in():
        async with open_listener(tmp_path, auth_users=tmp_path / "users", legacy_networks=["127.0.0.0/8"]) as door:
            client = await door.client()
            assert (await client.say(f"AUTH PLAIN {base64.b64encode(b'\0shop\0old').decode()}")).startswith("235 ")
            yield door, client

    return log_in


@pytest.mark.parametrize("command", [MAIL, "NOOP", "RSET"])
@pytest.mark.parametrize(
    ("line", "password", "code"),
    [
        ("shop:{}", "old", "250"),
        ("shop:{}", "new", "421"),
        ("other:{}", "old", "421"),
        ("shop:!{}", "old", "421"),
        ("shop:{}::::::1:", "old", "421"),
        ("shop:{}::::::allow_nets=192.0.2.0/24", "old", "421"),
    ],
    ids=["new hash", "new password", "removed", "locked", "expired", "other network"],
)
async def test_a_session_ends_when_the_file_no_longer_admits_it(logged_in, write_users, command, line, password, code):
    async with logged_in() as (_, client):
        write_users(line, password)
        assert (await client.say(command))[:3] == code


async def test_a_running_transaction_may_end(logged_in, write_users):
    async with logged_in() as (_, client):
        await client.say(MAIL)
        write_users("shop:{}", "new")
        assert [(await client.say(line))[:3] for line in ("RCPT TO:<ann@example.net>", "NOOP")] == ["250", "250"]
        assert (await client.send(b"\r\nhi\r\n")).startswith("250 ")
        assert (await client.say(MAIL)).startswith("421 4.7.0 ")


async def test_a_session_ends_when_a_reload_has_removed_all_logins(logged_in):
    async with logged_in() as (door, client):
        door.listener.configure(replace(door.listener.session_options, login=None))
        assert (await client.say(MAIL)).startswith("421 ")


def build_backend(*, holds, known=None):
    return Mock(**{"still_admits.return_value": known}, check_again=AsyncMock(return_value=holds))


def build_login():
    return OpenLogin(Credentials("shop", "old"), Client("192.0.2.7", user="shop"), now=0)


def test_another_server_is_asked_again_only_at_mail_after_ten_minutes():
    backend = build_backend(holds=True)
    asked = [(b"MAIL", 599), (b"NOOP", 600), (b"RSET", 600), (b"MAIL", 600)]
    assert [build_login().needs_check(backend, verb, now) for verb, now in asked] == [False, False, False, True]


@pytest.mark.parametrize("holds", [True, None], ids=["accepted", "silent"])
async def test_a_server_that_does_not_refuse_is_left_alone_for_another_while(holds):
    login = build_login()
    await login.check(backend := build_backend(holds=holds), RECHECK_S)
    assert [login.needs_check(backend, b"MAIL", now) for now in (600, 1199, 1200)] == [False, False, True]


@pytest.mark.parametrize(("holds", "known"), [(False, None), (None, False)], ids=["refused", "file not checked"])
async def test_a_refusal_ends_the_session_and_so_does_a_changed_file_that_cannot_be_checked(holds, known):
    with pytest.raises(Goodbye):
        await build_login().check(build_backend(holds=holds, known=known), RECHECK_S)


@pytest.mark.parametrize(("known", "checks"), [(True, 1), (None, 1), (False, 2)])
async def test_an_http_connection_forgets_a_password_that_has_changed(known, checks):
    backend = build_backend(holds=True, known=known)
    backend.check = AsyncMock(return_value=(RIGHT, "shop"))
    remembered = RememberedLogin(backend)
    for _ in range(2):
        await remembered.check("shop", "old", Client("192.0.2.7"))
    assert backend.check.call_count == checks
