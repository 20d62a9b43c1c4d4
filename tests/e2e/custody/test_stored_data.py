"""What a node of any release has stored opens in this one, and the last release opens what this one stores."""

import contextlib
import json
from pathlib import Path

import pytest

from tests.long_form import FULL, for_release
from tests.support.processes.operator_commands import ask, list_deliveries, stop
from tests.support.processes.releases import RELEASES
from tests.support.processes.scene import wait_until
from tests.support.processes.upgrade import BODIES, Upgrade
from tests.support.servers.postgresql import postgresql

COPIES = '[queue]\ncopies = 2\ncopies_takeover = "alone"\nin_doubt_hold_s = 1\n'
WITH_SQLITE = RELEASES if FULL else (RELEASES[0], RELEASES[-1])
WITH_ALL_STORES = RELEASES[1:] if FULL else RELEASES[-1:]
"""The first release had no second copies, no PostgreSQL and no exports."""
WITH_SAVED_MEMBERS = RELEASES[RELEASES.index("3f25531a") :]


@pytest.fixture
def stack():
    with contextlib.ExitStack() as stack:
        yield stack


def start_database(stack):
    server = stack.enter_context(postgresql())
    return f'[queue]\nstore = "{server.url()}"\nstore_password_file = "{server.password_file}"\n'


@pytest.mark.parametrize("release", WITH_SQLITE)
def test_waiting_mail_a_hold_and_a_drain_outlast_an_upgrade(folder: Path, stack, release: str) -> None:
    upgrade = Upgrade(stack, folder, release)
    (relay,) = upgrade.relays
    upgrade.store_mail(relay)
    stop(relay)
    upgrade.start_upgraded(relay)
    assert list(json.loads(ask(relay, "status", "--json").stdout)["orders"]["hosts"]) != []
    assert len(list_deliveries(relay)) == 3
    upgrade.check_mail(relay)


@pytest.mark.parametrize("release", WITH_ALL_STORES)
def test_an_export_is_imported(folder: Path, stack, release: str) -> None:
    upgrade = Upgrade(stack, folder, release)
    (relay,) = upgrade.relays
    upgrade.store_mail(relay)
    stop(relay)
    upgrade.order(relay, "queue", "export", str(folder / "mail.queue"))
    relay.data_dir.rename(folder / "old-data")
    assert ask(relay, "queue", "import", str(folder / "mail.queue")).exit_code == 0
    upgrade.start_upgraded(relay)
    upgrade.check_mail(relay)


@pytest.mark.parametrize("release", WITH_ALL_STORES)
def test_an_upgraded_keeper_delivers_the_copies_of_a_dead_owner(folder: Path, stack, release: str) -> None:
    upgrade = Upgrade(stack, folder, release, relays="AB", settings=COPIES)
    owner, keeper = upgrade.relays
    upgrade.store_mail(owner)
    upgrade.cluster.kill(keeper.name)
    upgrade.cluster.kill(owner.name)
    upgrade.start_upgraded(keeper)
    if release in WITH_SAVED_MEMBERS:
        assert ask(keeper, "node", "forget", "relay-a").exit_code == 0
        upgrade.check_mail(keeper)
    else:  # the keeper does not know the owner's name. It takes over, but sends only when the owner is back.
        wait_until(lambda: len(list_deliveries(keeper, "--local")) == len(BODIES), 90, "the keeper has the mail")


@pytest.mark.peer("initdb")
@pytest.mark.parametrize("release", WITH_ALL_STORES)
@pytest.mark.parametrize("reader", ["relay A", "relay B"])
def test_tables_in_postgresql_open_for_their_node_and_for_its_heir(folder: Path, stack, release, reader) -> None:
    upgrade = Upgrade(stack, folder, release, relays="AB", settings=start_database(stack))
    upgrade.store_mail(upgrade.relays[0])
    for name in ("relay B", "relay A"):
        upgrade.cluster.kill(name)
    upgrade.start_upgraded(upgrade.cluster.relays[reader])
    upgrade.check_mail(upgrade.cluster.relays[reader])


@pytest.mark.parametrize("way", ["rollback", *for_release("export", "copies", "postgresql")])
def test_the_last_release_delivers_what_this_one_has_stored(folder: Path, stack, way: str) -> None:
    is_takeover = way in ("copies", "postgresql")
    settings = start_database(stack) if way == "postgresql" else COPIES * is_takeover
    upgrade = Upgrade(stack, folder, RELEASES[-1], relays="AB" if is_takeover else "A", settings=settings)
    owner = upgrade.relays[0]
    heir = upgrade.relays[-1]
    stop(owner)
    upgrade.start_as(owner, upgrade.commands[owner.name])
    upgrade.store_mail(owner)
    for relay in reversed(upgrade.relays):
        upgrade.cluster.kill(relay.name)
    if way == "export":
        assert ask(owner, "queue", "export", str(folder / "mail.queue")).exit_code == 0
        owner.data_dir.rename(folder / "old-data")
        upgrade.order(owner, "queue", "import", str(folder / "mail.queue"))
    upgrade.start_rolled_back(heir)
    if way == "copies":
        assert ask(heir, "node", "forget", "relay-a").exit_code == 0
    upgrade.check_mail(heir)
