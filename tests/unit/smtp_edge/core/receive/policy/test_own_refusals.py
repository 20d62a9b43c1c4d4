"""Which refused messages and failed logins are a warning, also after a restart."""

import pytest

from smtp_edge.base.monitoring.causes import Variant
from smtp_edge.base.monitoring.problems import Problems
from smtp_edge.core.receive.policy.client_limits import CLIENT_FULL
from smtp_edge.core.receive.policy.own_refusals import CLIENTS_MAX, FILE, HAVE_OTHER_FINDINGS, OwnRefusals
from smtp_edge.core.receive.session.auth import WRONG
from smtp_edge.envelope import Client
from smtp_edge.reply import Reply

DEFERRAL = Reply(451, "try again later", "4.7.1")
HOME = Client("192.0.2.1")
SURE = [Variant.USUAL]
UNSURE = [Variant.MAY_BE_GUESS]


class Listener:
    def __init__(self, folder):
        self.folder = folder
        self.now = 1e9
        self.start()

    def start(self):
        self.problems = Problems(lambda: self.now)
        self.refusals = OwnRefusals(self.problems, lambda: self.now, self.folder)

    async def restart(self):
        await self.refusals.save()
        self.start()

    def list_warnings(self):
        return [finding.variant for finding in self.problems.current() if finding.level]


@pytest.fixture
def listener(tmp_path):
    return Listener(tmp_path)


LOGINS = {
    "a user who never logged in": ("shop:a " * 9, []),
    "the first failure at home": ("in shop:a", UNSURE),
    "five failures at home": ("in " + "shop:a " * 5, SURE),
    "after a restart": ("in restart " + "shop:a " * 5, SURE),
    "shown after a restart": ("in " + "shop:a " * 5 + "restart", SURE),
    "counted across a restart": ("in away shop:a shop:a shop:a restart shop:a shop:a", UNSURE),
    "mended before a restart": ("in shop:a restart in restart", []),
    "mended": ("in " + "shop:a " * 5 + "in", []),
    "one of two instances": ("in " + "shop:a " * 5 + "away in", SURE),
    "four failures elsewhere": ("in away " + "shop:a " * 4, []),
    "five failures elsewhere": ("in restart away " + "shop:a " * 5, UNSURE),
    "guesses elsewhere": ("in away " + "shop:a shop:b " * 9, []),
    "while the user succeeds": ("in away shop:a home in away " + "shop:a " * 9, []),
    "until the user succeeds": ("in away " + "shop:a " * 5 + "home in", []),
    "when the user has fallen silent": ("in away shop:a home in away pause " + "shop:a " * 4, UNSURE),
    "other names through a proxy": ("in admin:a root:a", []),
    "guesses through a proxy": ("in shop:a shop:b shop:c", []),
    "a guess through a proxy is withdrawn": ("in shop:a root:a", []),
    "a proxy after a restart": ("in admin:a root:a restart shop:a", []),
    "an application behind a proxy": ("in " + "root:a shop:a " * 5, UNSURE),
}


@pytest.mark.parametrize(("script", "warnings"), LOGINS.values(), ids=LOGINS)
async def test_a_failing_login_warns_unless_it_looks_like_guessing(listener, script, warnings):
    address = HOME.address
    for step in script.split():
        listener.now += 600 if step == "pause" else 1
        if step == "in":
            listener.refusals.note_login("shop", Client(address, user="shop"))
        elif step == "restart":
            await listener.restart()
        elif ":" in step:
            listener.refusals.record_failed_login(*step.split(":"), Client(address), WRONG)
        else:
            address = {"home": HOME.address, "away": "192.0.2.2"}.get(step, address)
    assert listener.list_warnings() == warnings


def test_a_crowd_behind_a_proxy_is_no_own_client(listener):
    listener.refusals.note_login("shop", Client(HOME.address, user="shop"))
    for password in "ab":
        listener.refusals.record_failed_login("root", password, HOME, WRONG)
    listener.refusals.record(HOME, CLIENT_FULL)
    assert listener.list_warnings() == []


async def test_a_run_and_its_warning_outlast_restarts_and_pauses(listener):
    for _ in range(5):
        assert listener.list_warnings() == []
        listener.refusals.record(HOME, DEFERRAL)
        listener.now += 1800
        await listener.restart()
    assert listener.list_warnings() == SURE
    listener.refusals.note_accepted(HOME)
    await listener.restart()
    assert listener.list_warnings() == []


@pytest.mark.parametrize("reply", sorted(HAVE_OTHER_FINDINGS, key=str), ids=str)
def test_the_trouble_of_the_node_is_not_blamed_on_its_clients(listener, reply):
    for _ in range(9):
        listener.refusals.record(HOME, reply)
    assert listener.problems.current() == []


def test_one_dead_address_counts_once(listener):
    for _ in range(9):
        listener.refusals.record(HOME, Reply(550, "no such user", "5.1.1"), recipient="gone@example.org")
    assert listener.list_warnings() == []


def test_the_warnings_of_runs_are_bounded(listener):
    for number in range(250):
        listener.refusals.record(Client(f"10.0.0.{number // 5}"), DEFERRAL)
    assert len(listener.list_warnings()) == CLIENTS_MAX


def test_a_damaged_file_is_ignored(tmp_path):
    (tmp_path / FILE).write_text('{"runs": [')
    assert Listener(tmp_path).list_warnings() == []
