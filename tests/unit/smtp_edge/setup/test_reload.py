"""Reading the configuration again: whole or not at all, one at a time, with an answer that names settings."""

import asyncio
import importlib
from collections.abc import Callable, Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from structlog.testing import capture_logs

from smtp_edge.base.runtime.watched_files import Watched
from smtp_edge.config.load import load_configuration
from smtp_edge.config.settings import Settings
from smtp_edge.setup.new_node.node_plan import NodePlan
from smtp_edge.setup.new_node.provision import create_node
from smtp_edge.setup.reload import ActiveConfiguration, Reloader, ReloadError, ReloadReport

AT = datetime(2026, 3, 1, 12, 0, tzinfo=UTC)


class FakeNode:
    """Goes by whatever it is told."""

    def __init__(self, settings: Settings) -> None:
        self.settings = settings
        self.count = 0
        self.sessions = 0
        self.fault: Exception | None = None
        self.wait: Callable[[], asyncio.Future[None]] | None = None

    async def reconfigure(self, settings: Settings) -> int:
        self.count += 1
        if self.wait is not None:
            await self.wait()
        if self.fault is not None:
            raise self.fault
        self.settings = settings
        return self.sessions


class Scene:
    def __init__(self, folder: Path) -> None:
        create_node(NodePlan(folder / "mx1", "mx1", "mesh", "127.0.0.1", None), at=datetime.now(UTC))
        self.path = folder / "mx1" / "node.toml"
        self.told: list[str] = []
        self.node = FakeNode(load_configuration(self.path)[0])
        self.reloader = Reloader(self.path, self.node, self.told.append)

    def write(self, before: str, after: str) -> None:
        text = self.path.read_text()
        assert before in text
        self.path.write_text(text.replace(before, after))

    def append(self, text: str) -> None:
        self.path.write_text(self.path.read_text() + text)


@pytest.fixture
def scene(tmp_path: Path) -> Scene:
    return Scene(tmp_path)


@pytest.fixture(autouse=True)
def lines() -> Iterator[list[dict[str, object]]]:
    with capture_logs() as found:
        yield found  # type: ignore[misc]


async def test_nothing_changed_is_nothing_applied(scene: Scene) -> None:
    await scene.reloader.start()
    assert await scene.reloader.reload("sue") == ReloadReport()
    assert scene.told == ["configuration reloaded: applied 0 (by sue)"]


async def test_a_reload_reports_applied_keys_and_those_that_need_a_restart(scene: Scene) -> None:
    await scene.reloader.start()
    scene.node.sessions = 3
    scene.append('\n[limits]\nhops_max = 20\n[metrics]\nlisten = "127.0.0.1:9427"\n')
    report = await scene.reloader.reload("sue")
    assert report == ReloadReport(("limits.hops_max",), ("metrics.listen",), sessions=3)
    assert scene.told == ["configuration reloaded: applied 1, needs restart: metrics.listen (by sue)"]
    assert (scene.node.settings.limits.hops_max, scene.node.settings.metrics.listen) == (20, "")
    assert await scene.reloader.reload("sue") == ReloadReport((), ("metrics.listen",), sessions=3)


async def test_a_file_with_another_content_is_named_by_its_setting(scene: Scene) -> None:
    await scene.reloader.start()
    bundle = scene.path.parent / "ca.crt"
    bundle.write_bytes(b"# the same authority\n" + bundle.read_bytes())
    assert (await scene.reloader.reload("sue")).applied == ("cluster.ca (content)",)
    assert (await scene.reloader.reload("sue")).applied == ()


async def test_a_trial_notes_the_mistakes_on_disk_until_they_are_gone(scene: Scene) -> None:
    await scene.reloader.start()
    right = scene.path.read_text()
    scene.append("\n[limits]\nhops_max = 1\n")
    assert not await scene.reloader.try_files()
    assert (len(scene.reloader.active.start_mistakes), scene.reloader.active.mistakes) == (1, ())
    scene.path.write_text(right)
    await scene.reloader.reload("sue")
    assert scene.reloader.active.start_mistakes == ()


async def test_a_trial_keeps_the_settings_with_which_the_node_would_start(scene: Scene) -> None:
    await scene.reloader.start()
    assert scene.reloader.next_settings is scene.node.settings
    scene.append('\n[metrics]\nlisten = "127.0.0.1:9427"\n')
    await scene.reloader.try_files()
    assert (scene.reloader.next_settings.metrics.listen, scene.node.settings.metrics.listen) == ("127.0.0.1:9427", "")


async def test_every_mistake_is_a_sentence_and_the_old_configuration_stays(
    scene: Scene, lines: list[dict[str, object]]
) -> None:
    await scene.reloader.start()
    before = scene.node.settings
    scene.append("\n[limits]\nhops_max = 1\n[dsn]\nautor = 1\n")
    report = await scene.reloader.reload("sue")
    last = scene.path.read_text().count("\n")
    assert report.mistakes == (
        f"{scene.path}: limits.hops_max: must be at least 5 and at most 500, not 1 (line {last - 2})",
        f"{scene.path}: dsn.autor: unknown key; did you mean author? (line {last})",
    )
    assert scene.node.count == 0
    assert scene.node.settings is before
    assert scene.told == ["configuration refused: 2 mistakes, nothing was changed (by sue)"]
    assert [line["event"] for line in lines] == ["node.reload_refused"]


async def test_files_are_looked_into_before_anything_changes(scene: Scene) -> None:
    await scene.reloader.start()
    (scene.path.parent / "node.crt").write_text("no certificate")
    report = await scene.reloader.reload("sue")
    assert len(report.mistakes) == 1
    assert report.mistakes[0].startswith(f"{scene.path}: cluster: ")
    assert scene.node.count == 0


async def test_a_failed_reload_is_reported_and_its_files_are_read_again_next_time(scene: Scene) -> None:
    await scene.reloader.start()
    scene.node.fault = ReloadError("listener b: cannot listen on 127.0.0.1:25: the port is in use")
    bundle = scene.path.parent / "ca.crt"
    bundle.write_bytes(b"# the same authority\n" + bundle.read_bytes())
    assert (await scene.reloader.reload("sue")).mistakes == (f"{scene.path}: {scene.node.fault}",)
    scene.node.fault = None
    assert (await scene.reloader.reload("sue")).applied == ("cluster.ca (content)",)


async def test_an_internal_error_is_reported_without_its_text(scene: Scene) -> None:
    await scene.reloader.start()
    scene.node.fault = RuntimeError("secret")
    report = await scene.reloader.reload("sue")
    assert report.mistakes == ("it could not be carried out: see the node's log",)


async def test_a_dry_run_changes_nothing_and_causes_no_event(scene: Scene) -> None:
    await scene.reloader.start()
    scene.append("\n[limits]\nhops_max = 20\n")
    assert await scene.reloader.reload("sue", dry_run=True) == ReloadReport(("limits.hops_max",))
    assert (scene.node.count, scene.told) == (0, [])
    assert await scene.reloader.reload("sue") == ReloadReport(("limits.hops_max",))


async def test_two_at_once_come_one_after_the_other_and_each_is_answered(scene: Scene) -> None:
    await scene.reloader.start()
    held: asyncio.Future[None] = asyncio.get_running_loop().create_future()
    scene.node.wait = lambda: held
    scene.append("\n[limits]\nhops_max = 20\n")
    first = asyncio.create_task(scene.reloader.reload("first"))
    while not scene.node.count:  # noqa: ASYNC110
        await asyncio.sleep(0)
    scene.write("hops_max = 20", "hops_max = 30")
    second = asyncio.create_task(scene.reloader.reload("second"))
    await asyncio.sleep(0)
    assert scene.node.count == 1
    held.set_result(None)
    assert [(await task).applied for task in (first, second)] == [("limits.hops_max",), ("limits.hops_max",)]
    assert scene.node.settings.limits.hops_max == 30


async def test_signals_that_come_together_are_one_and_one_that_comes_later_is_another(scene: Scene) -> None:
    await scene.reloader.start()
    held: asyncio.Future[None] = asyncio.get_running_loop().create_future()
    scene.node.wait = lambda: held
    for _ in range(5):
        scene.reloader.hang_up()
    while not scene.node.count:  # noqa: ASYNC110
        await asyncio.sleep(0)
    for _ in range(5):
        scene.reloader.hang_up()
    await asyncio.sleep(0)
    held.set_result(None)
    assert await scene.reloader.reload("last") == ReloadReport()
    assert scene.node.count == 3
    assert [text.rpartition("(")[2] for text in scene.told] == ["by signal)", "by signal)", "by last)"]


async def test_a_signal_before_the_node_runs_waits_for_that(scene: Scene) -> None:
    scene.reloader.hang_up()
    await asyncio.sleep(0)
    assert scene.node.count == 0
    await scene.reloader.start()
    await scene.reloader.reload("sue")
    assert scene.node.count == 2


async def test_a_node_that_stops_is_not_reconfigured(scene: Scene) -> None:
    await scene.reloader.start()
    await scene.reloader.stop()
    assert (await scene.reloader.reload("sue")).mistakes == ("the node is stopping",)
    assert scene.node.count == 0


async def test_the_active_configuration_lists_pending_restarts_and_the_mistakes_of_the_last_reload(
    scene: Scene,
) -> None:
    clock = iter([AT, AT + timedelta(minutes=1), AT + timedelta(minutes=2)])
    reloader = Reloader(scene.path, scene.node, scene.told.append, clock=lambda: next(clock))
    await reloader.start()
    assert reloader.active == ActiveConfiguration(AT)
    scene.append('\n[metrics]\nlisten = "127.0.0.1:9427"\n')
    await reloader.reload("sue")
    assert reloader.active == ActiveConfiguration(AT + timedelta(minutes=1), ("metrics.listen",))
    scene.append("\n[limits]\nhops_max = 1\n")
    refused = await reloader.reload("sue")
    assert reloader.active == ActiveConfiguration(AT + timedelta(minutes=1), ("metrics.listen",), refused.mistakes)
    scene.write("hops_max = 1", "hops_max = 10")
    await reloader.reload("sue")
    assert reloader.active == ActiveConfiguration(AT + timedelta(minutes=2), ("metrics.listen",))


async def test_new_code_of_a_sink_waits_for_a_restart(scene: Scene, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.syspath_prepend(scene.path.parent)
    source = scene.path.parent / "stamp_sink.py"
    source.write_text(
        "from smtp_edge.sinks.api import Message, Sink\n"
        "class Stamp(Sink):\n"
        "    async def data(self, message: Message) -> None:\n"
        "        message.add_header('X-Stamp', 'old')\n"
    )
    scene.append('\n[[sink]]\nname = "stamp"\nuse = "stamp_sink:Stamp"\n')
    await scene.reloader.start()
    assert (await scene.reloader.reload("sue")).restart == ()
    source.write_text(source.read_text().replace("old", "new"))
    for _ in range(2):
        assert (await scene.reloader.reload("sue")).restart == ("sink[stamp] (code)",)
    assert scene.reloader.active.restart == ("sink[stamp] (code)",)


async def test_a_module_that_is_imported_later_needs_no_restart(scene: Scene, monkeypatch) -> None:
    """The sink for delivery events is in smtpmesh's own package, which imports many modules only when it needs them."""
    package = scene.path.parent / "late_sinks"
    package.mkdir()
    (package / "__init__.py").write_text(
        "from smtp_edge.sinks.api import Sink\nclass Idle(Sink):\n    async def data(self, message): pass\n"
    )
    (package / "later.py").write_text("VALUE = 1\n")
    monkeypatch.syspath_prepend(scene.path.parent)
    scene.append('\n[[sink]]\nname = "idle"\nuse = "late_sinks:Idle"\n')
    await scene.reloader.start()
    assert (await scene.reloader.reload("sue")).restart == ()
    importlib.import_module("late_sinks.later")
    assert (await scene.reloader.reload("sue")).restart == ()
    (package / "later.py").write_text("VALUE = 2\n")
    assert (await scene.reloader.reload("sue")).restart == ("sink[idle] (code)",)


async def test_a_smart_host_may_deliver_to_a_sink_that_stays_the_same(scene: Scene, tmp_path: Path) -> None:
    """The sinks that run are not loaded again, and the smart hosts that name them are right all the same."""
    (tmp_path / "mail").mkdir()
    scene.write('host = "127.0.0.1"\nport = 25\n', 'sink = "mailbox"\n')
    scene.append(f'\n[[sink]]\nname = "mailbox"\nuse = "maildir"\nwith = {{ root = "{tmp_path}/mail" }}\n')
    scene.node.settings = load_configuration(scene.path)[0]
    await scene.reloader.start()
    scene.append("\n[limits]\nhops_max = 20\n")
    assert await scene.reloader.reload("sue") == ReloadReport(("limits.hops_max",))
    scene.write('sink = "mailbox"', 'sink = "nonesuch"')
    (mistake,) = (await scene.reloader.reload("sue")).mistakes
    assert "nonesuch" in mistake


async def test_a_new_key_or_table_is_reported_once_by_its_path(scene: Scene, tmp_path: Path) -> None:
    key = tmp_path / "dkim.key"
    key.write_text("old")
    reloader = Reloader(scene.path, scene.node, scene.told.append, list_watched=lambda: [Watched(key.read_text, key)])
    await reloader.start()
    key.write_text("new")
    assert (await reloader.reload("sue")).applied == (f"{key} (content)",)
    assert (await reloader.reload("sue")).applied == ()
