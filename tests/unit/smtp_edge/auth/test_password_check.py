"""What a listener answers to a login, whatever its password backend does."""

from unittest.mock import AsyncMock, Mock, PropertyMock

import pytest

from smtp_edge.auth.api import Authenticator, AuthUnavailable
from smtp_edge.auth.guard import REPEATS_PER_MINUTE, Guard
from smtp_edge.auth.users import USER_CHARACTERS_MAX
from smtp_edge.config.sections.listeners import LimitsSettings
from smtp_edge.core.receive.policy.session_lists import LOOKUP_FAILED, LookupNeeded
from smtp_edge.core.receive.session.auth import RIGHT, WRONG, AuthCommand, Credentials, PasswordCheck
from smtp_edge.envelope import Client
from smtp_edge.reply import Reply


class Backend(Authenticator):
    """Accepts everybody, or raises `error`."""

    def __init__(self, error: BaseException | None = None) -> None:
        self.error = error

    async def verify(self, user: str, password: str, client: Client) -> str:
        if self.error is not None:
            raise self.error
        return user


async def log_in(backend: Backend, user: str) -> tuple[int, str]:
    check = PasswordCheck(backend, Guard(per_client=0, per_user=0), LimitsSettings(), timeout_s=10)
    reply, name = await check.check(user, "secret", Client("192.0.2.7"))
    return reply.code, name


@pytest.mark.parametrize("user", ["", "a" * (USER_CHARACTERS_MAX + 1), "ann\r\nbob"], ids=["empty", "long", "lines"])
async def test_an_impossible_name_is_refused_even_if_the_backend_would_accept_it(user: str) -> None:
    assert await log_in(Backend(), user) == (535, "")


@pytest.mark.parametrize("user", ["a", "a" * USER_CHARACTERS_MAX], ids=["shortest", "longest"])
async def test_a_possible_name_is_left_to_the_backend(user: str) -> None:
    assert await log_in(Backend(), user) == (235, user)


@pytest.mark.parametrize("error", [AuthUnavailable("down"), RuntimeError("a bug"), SystemExit(1)])
async def test_a_backend_that_fails_lets_nobody_in_and_refuses_nobody_for_good(error: BaseException) -> None:
    assert await log_in(Backend(error), "ann") == (454, "")


@pytest.mark.parametrize(
    ("per_client", "passwords", "checks", "last_code"),
    [(2, ["a", "b", "c"], 2, 454), (30, ["a"] * 20, 1 + REPEATS_PER_MINUTE, 535)],
    ids=["blocked", "repeating"],
)
async def test_a_guesser_costs_the_backend_little(
    steady_monotonic: None, per_client: int, passwords: list[str], checks: int, last_code: int
) -> None:
    backend = AsyncMock(**{"verify.return_value": None})
    check = PasswordCheck(backend, Guard(per_client=per_client, per_user=0), LimitsSettings(), timeout_s=10)
    for password in passwords:
        reply, _ = await check.check("ann", password, Client("192.0.2.7"))
    assert (backend.verify.call_count, reply.code) == (checks, last_code)


def build_session(login_reply: Reply | None, **facts: object) -> Mock:
    """Return the state of a session that may log in. Without `login_reply`, its listener has no passwords."""
    state = Mock(
        **{"takes_any_password": False, "is_own": False, "is_device": False, "transaction": None, **facts},
        client=Client("192.0.2.7"),
    )
    state.options.limits = LimitsSettings()
    state.options.login = login_reply and AsyncMock(**{"check.return_value": (login_reply, "ann")})
    return state


async def run_auth(state: Mock, refusal: Reply | None = None) -> int:
    command = AuthCommand(state, AsyncMock(return_value=Credentials("ann", "secret")), AsyncMock(return_value=refusal))
    return (await command.run("PLAIN")).code


@pytest.mark.parametrize(
    ("login_reply", "facts", "code", "users"),
    [
        (RIGHT, {}, 235, ["ann"]),
        (RIGHT, {"extended": False, "is_device": True}, 235, ["ann"]),
        (WRONG, {}, 535, []),
        (None, {}, 503, []),
        (RIGHT, {"extended": False}, 503, []),
        (RIGHT, {"may_log_in": False}, 538, []),
        (RIGHT, {"transaction": "begun"}, 503, []),
        (None, {"takes_any_password": True}, 235, []),
        (RIGHT, {"takes_any_password": True}, 235, []),
    ],
)
async def test_a_session_gets_a_user_only_by_a_password_that_was_checked(login_reply, facts, code, users) -> None:
    state = build_session(login_reply, **facts)
    assert await run_auth(state) == code
    assert [call.args[0] for call in state.set_user.call_args_list] == users


async def test_a_login_that_a_sink_refuses_leaves_no_user() -> None:
    state = build_session(RIGHT)
    assert await run_auth(state, Reply(554, "not today")) == 554
    assert state.set_user.call_args.args == ("",)


@pytest.mark.parametrize("is_own", [True, False])
async def test_only_the_failures_of_own_clients_are_reported(is_own: bool) -> None:
    state = build_session(WRONG, is_own=is_own)
    await run_auth(state)
    assert state.options.own_refusals.record.called is is_own


@pytest.mark.parametrize(("is_answered", "code"), [(True, 235), (False, LOOKUP_FAILED.code)])
async def test_a_login_waits_for_the_table_that_says_who_the_client_is(is_answered: bool, code: int) -> None:
    state = build_session(RIGHT)
    needed = LookupNeeded.__new__(LookupNeeded)
    needed.look_up = AsyncMock(return_value=is_answered)
    type(state).takes_any_password = PropertyMock(side_effect=[needed, False])
    assert await run_auth(state) == code


async def test_a_password_that_one_session_tries_with_each_mechanism_is_reported_once() -> None:
    state = build_session(WRONG)
    command = AuthCommand(state, AsyncMock(return_value=Credentials("ann", "secret")), AsyncMock())
    for mechanism in ("PLAIN", "LOGIN"):
        await command.run(mechanism)
    assert state.options.own_refusals.record_failed_login.call_count == 1
