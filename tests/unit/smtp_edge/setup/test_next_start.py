"""A running node tries its files whenever a change could keep it from starting again."""

from pathlib import Path

from smtp_edge.config.files.shared_file import read_sources
from smtp_edge.setup.next_start import RETRY_CHECKS, NextStart

HOST = '[[smart_host]]\nname = "out"\npassword_file = "password"\n'


async def test_the_files_are_tried_once_after_each_change_and_again_while_they_are_wrong(tmp_path: Path) -> None:
    (tmp_path / "node.toml").write_text('include = "cluster.toml"\n')
    (tmp_path / "cluster.toml").write_text("")
    trials = []

    async def try_files() -> bool:
        trials.append((tmp_path / "password").exists())
        return trials[-1]

    async def check(count: int) -> list[bool]:
        trials.clear()
        for _ in range(count):
            await watch.check()
        return trials

    watch = NextStart(read_sources(tmp_path / "node.toml"), try_files)
    assert await check(3) == []
    (tmp_path / "cluster.toml").write_text(HOST)
    assert await check(1) == [], "the writer may not have finished"
    assert set(await check(4)) == {False}
    assert await check(RETRY_CHECKS) == [False]
    (tmp_path / "password").write_text("secret")
    assert await check(2 * RETRY_CHECKS) == [True]
    (tmp_path / "password").unlink()
    assert await check(2) == [False]
