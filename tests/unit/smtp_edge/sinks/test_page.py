"""The examples of docs/sinks.md: they pass strict type checks, and their own tests."""

import email.policy
import inspect
import subprocess
import sys
import types
from pathlib import Path

import pytest

from smtp_edge.sinks import api, testing
from smtp_edge.sinks.engine.chain import SinkOutage
from smtp_edge.testing.process import SOURCE_ROOT
from tests.closed_port import closed_port
from tests.unit.smtp_edge.sinks.page import PAGE, blocks, load

CODE = "\n\n".join(blocks("python"))


async def test_the_tests_on_the_page_pass(tmp_path: Path) -> None:
    module = types.ModuleType("page")
    exec(compile(CODE, "docs/sinks.md", "exec"), module.__dict__)
    del module.test_an_alarm_survives_its_provider  # tests/e2e/sending/test_own_routing.py runs the tutorial
    tests = [value for name, value in vars(module).items() if name.startswith("test_")]
    assert len(tests) == 4
    for test in tests:
        await (test(tmp_path) if inspect.signature(test).parameters else test())
    team = module.Team()
    expanded = await testing.expand(team, b"Subject: x\r\n\r\n", "team@example.org")
    assert expanded is not None
    assert expanded.recipients == ("ann@example.org", "bob@example.org")
    ranked = [
        api.RankedHop(hop, tags=tags, weight=0.5, free=free)
        for hop, tags, free in (("host:a", ("eu",), True), ("host:b", (), True), ("host:c", (), False))
    ]
    answer = await testing.route(module.ByUser(), sender="x@staff.example.org", ranking=ranked)
    assert answer == api.Route(
        (api.NextHop("host:a", 9), api.NextHop("host:b", 1), api.NextHop("host:c", 0)), weighted=True
    )


async def test_the_footer_follows_the_decoded_text() -> None:
    mail = b"Content-Type: text/plain; charset=latin-1\r\nContent-Transfer-Encoding: base64\r\n\r\nZ3L8bg0K\r\n"
    result = email.message_from_bytes((await testing.ask(load("Footer")(), mail)).content, policy=email.policy.default)
    assert result.get_content().splitlines() == ["grün", "", "-- ", "Example Ltd"]


@pytest.mark.parametrize(
    "mail",
    [
        b"Content-Disposition: attachment; filename=a.csv\r\n\r\n1,2\r\n",
        b"Content-Type: text/plain; charset=utf-16le\r\nContent-Transfer-Encoding: base64\r\n\r\naABpAA==\r\n",
        b"Content-Type: multipart/signed; protocol=application/pgp-signature; boundary=b\r\n\r\nno parts\r\n",
    ],
)
async def test_the_footer_leaves_alone_what_it_would_damage(mail: bytes) -> None:
    assert (await testing.ask(load("Footer")(), mail)).content == mail


async def test_a_store_that_is_down_is_an_outage() -> None:
    with pytest.raises(SinkOutage):
        await testing.deliver(load("Uploads")(f"127.0.0.1:{closed_port()}"), b"Subject: x\r\n\r\n")


@pytest.mark.parametrize(
    ("sender", "stranger", "age_s", "is_obeyed"),
    [
        ("main@big.example.hints.invalid", False, 0, True),
        ("main@big.example.hints.invalid", True, 0, False),
        ("main@big.example.hints.invalid", False, 601, False),
        ("main@big.example", False, 0, False),
        ("", False, 0, False),
    ],
)
async def test_the_learner_obeys_only_a_recent_hint_of_a_node(
    tmp_path: Path, sender: str, stranger: bool, age_s: float, is_obeyed: bool
) -> None:
    learner = load("Learner")()
    async with testing.running(learner, tmp_path):
        to = (api.Recipient("node@hints.invalid"),)
        await learner.route(api.RouteRequest("Q", sender, to, "default", 0, (), 0, stranger=stranger, age_s=age_s))
        answer = await testing.route(learner, recipients=["ann@big.example"])
    assert answer == (api.Avoid(("host:main",), temporary=True) if is_obeyed else None)


@pytest.mark.slow
def test_the_examples_pass_mypy_strict(tmp_path: Path) -> None:
    (tmp_path / "page.py").write_text(CODE)
    command = [sys.executable, "-m", "mypy", "--strict", "--config-file", str(SOURCE_ROOT / "pyproject.toml")]
    done = subprocess.run([*command, str(tmp_path / "page.py")], cwd=SOURCE_ROOT, capture_output=True, text=True)
    assert done.stdout.startswith("Success: no issues found"), done.stdout + done.stderr


def test_the_page_names_every_public_class_and_every_event() -> None:
    missing = [name for name in (*api.__all__, *testing.__all__, *api.EVENTS) if name not in PAGE]
    assert missing == []
