"""After any reloads and changed files, a node answers as the model does, and as a node that has just started."""

import shutil

import pytest
from hypothesis import note

from tests.models.configurations import QUESTIONS, draw_configuration, find_telling
from tests.models.histories import Dice, histories
from tests.models.node_model import Configuration, list_tables
from tests.models.real_node import RealNode, prepare_node

pytestmark = pytest.mark.usefixtures("check_every_password")


async def change(real: RealNode, before: Configuration, dice: Dice, first: Configuration) -> Configuration:
    """Change some values in one of four ways, and return the configuration that is then in force."""
    way = dice.pick(*["reload"] * 6, *["files"] * 2, "dry run", "refused")
    spare = draw_configuration(dice)
    drawn = {key: spare[key] if value == before[key] else value for key, value in draw_configuration(dice).items()}
    drawn["revoked"] = sorted({*before["revoked"], *dice.some(("sue", "peer"), 0.3)})
    keys = [key for key in drawn if way == "reload" or key.startswith("file ") == (way == "files")]
    keys = [key for key in keys if way == "reload" or key != "revoked"]
    changes = {key: drawn[key] for key in dice.some(keys, dice.pick(0.15, 0.3) if way == "reload" else 0.7)}
    note(f"{way}: {changes}")
    after = before | changes
    questions = find_telling(after, before, dice)
    await real.compare(before, questions)  # this also fills whatever caches the node has
    port_in_use = f'[[listener]]\nname = "late"\nlisten = "127.0.0.1:{real.ports["east"]}"\n'
    real.configure(after, port_in_use if way == "refused" else "")
    is_drained = dice.chance(0.8 if after["address"] != before["address"] else 0.1)  # new listeners must learn of it
    if is_drained:
        await real.node.overrides.drain_node("sue", until_restart=True)
    if way == "files":
        await real.notice_files()
    else:
        report = await real.node.reloader.reload("sue", dry_run=way == "dry run")
        assert bool(report.mistakes) == (way == "refused"), report.mistakes
        needs_restart = after["window_max"] != first["window_max"] and way != "refused"
        assert report.restart == ("router.window_max",) * needs_restart
    if way in ("dry run", "refused"):
        after = before
        real.configure(before)
    if is_drained:
        drained = after | {"drained": True}
        await real.compare(drained, find_telling(drained, after, dice))
        await real.node.overrides.undrain_node("sue")
    await real.compare(after, [*questions, *map(dice.choice, QUESTIONS.values())])
    return after


async def change_each_file(real: RealNode, config: Configuration, dice: Dice) -> Configuration:
    """Change the files one by one, because a node that notices one of them may read the others with it."""
    for key, value in draw_configuration(dice).items():
        if key.startswith("file "):
            note(f"alone: {key} = {value}")
            before, config = config, config | {key: value}
            real.configure(config)
            await real.notice_files()
            await real.compare(config, find_telling(config, before, dice))
    return config


async def lose_tables(real: RealNode, config: Configuration, dice: Dice) -> None:
    """Delete some tables for a while. The node must notice exactly those that it uses."""
    lost = set(dice.some(("networks", "blocked", "domains")))
    note(f"lost: {lost}")
    for name in lost:
        (real.folder / name).unlink()
    assert await real.notice_files() == lost & list_tables(config)
    real.configure(config)
    assert await real.notice_files() == set()


@pytest.mark.slow
@histories(2, steps=20)
async def test_a_reload_equals_a_fresh_start(history: list[Dice]) -> None:
    first = config = draw_configuration(history[0])
    async with prepare_node(first) as real:
        async with real.running():
            for dice in history:
                config = await change(real, config, dice, first)
                if dice.chance(0.25):
                    await lose_tables(real, config, dice)
                    config = await change_each_file(real, config, dice)
            reloaded = await real.compare(config, find_telling(config, first, history[0]))
        shutil.rmtree(real.folder / "data")
        async with real.running():
            assert await real.compare(config, reloaded) == reloaded
