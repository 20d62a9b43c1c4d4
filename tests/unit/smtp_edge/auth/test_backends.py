"""Authenticators are started before the first question and stopped after the last, all of them or none."""

import asyncio
from pathlib import Path

import pytest
from structlog.testing import capture_logs

from smtp_edge.auth.api import Authenticator, AuthError
from smtp_edge.auth.backends import load_for, start_authenticators, stop_authenticators
from smtp_edge.config.sections.listeners import AuthSettings, ListenerSettings
from smtp_edge.config.values.section import parse_section

HERE = f"{__name__}:Noted"
events: list[str] = []


class Noted(Authenticator):
    """Says what is done to it."""

    def __init__(self, name: str, fault: str = "") -> None:
        self.name, self.fault = name, fault

    async def start(self) -> None:
        if self.fault == "hang":
            await asyncio.Event().wait()
        if self.fault == "refuse":
            raise AuthError("no such base")
        if self.fault == "bug":
            raise KeyError("base")
        events.append(f"start {self.name}")

    async def stop(self) -> None:
        events.append(f"stop {self.name}")
        if self.fault == "stop":
            raise RuntimeError("cannot stop")
        if self.fault == "exit":
            raise SystemExit


def section(name: str, **words: str) -> AuthSettings:
    return parse_section(AuthSettings, {"name": name, "use": HERE, "timeout_s": 0.05, "with": {"name": name, **words}})


@pytest.fixture(autouse=True)
def clean() -> None:
    events.clear()


async def test_each_is_started_once_and_stopped_once() -> None:
    started = await start_authenticators([section("a"), section("b")])
    assert list(started) == ["a", "b"]
    await stop_authenticators(started)
    assert events == ["start a", "start b", "stop a", "stop b"]


@pytest.mark.parametrize(
    ("fault", "words"),
    [
        ("refuse", "auth b: no such base"),
        ("bug", f"auth b: {HERE} does not start: 'base' is missing"),
        ("hang", f"auth b: {HERE} does not start: no answer in time"),
    ],
)
async def test_one_that_does_not_start_stops_the_others_and_is_named(fault: str, words: str) -> None:
    with pytest.raises(AuthError) as caught:
        await start_authenticators([section("a"), section("b", fault=fault), section("c")])
    assert str(caught.value) == words
    assert events == ["start a", "stop a"]


@pytest.mark.parametrize("fault", ["stop", "exit"])
async def test_a_failure_to_stop_does_not_keep_the_others_from_stopping(fault: str) -> None:
    started = await start_authenticators([section("a", fault=fault), section("b")])
    with capture_logs() as lines:
        await stop_authenticators(started)
    assert events[2:] == ["stop a", "stop b"]
    assert [(line["event"], line["auth"]) for line in lines] == [("auth.stop_failed", "a")]


def test_a_listener_gets_the_backend_that_it_names() -> None:
    named = {name: Noted(name) for name in "ab"}
    assert load_for(ListenerSettings(listen="127.0.0.1:0", auth="b"), named) is named["b"]
    assert load_for(ListenerSettings(listen="127.0.0.1:0"), named) is None


@pytest.mark.parametrize("place", ["if True", "def __init__(self)", "async def start(self)"])
async def test_code_that_exits_is_a_mistake(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, place: str) -> None:
    code = f"from smtp_edge.auth.api import *\nclass Own(Authenticator):\n  {place}: raise SystemExit('no key')"
    (tmp_path / f"{tmp_path.name}.py").write_text(code)
    monkeypatch.syspath_prepend(tmp_path)
    with pytest.raises(AuthError, match=r"auth a: .*it ends the program: no key"):
        await start_authenticators([parse_section(AuthSettings, {"name": "a", "use": f"{tmp_path.name}:Own"})])
