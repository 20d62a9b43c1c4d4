"""Mail moves from one queue to another through a file, with all that is known of it."""

from datetime import timedelta
from pathlib import Path

import pytest

from smtp_edge.base.storage.errors import StoreError
from smtp_edge.core.queue.sql.export import export_mail, import_mail
from tests.unit.smtp_edge.core.queue.builders import AT, build_deferral, build_end, build_new, build_note, hold
from tests.unit.smtp_edge.core.queue.sqlite.stores import open_local, read_all, spooled


async def test_mail_moves_with_its_state_age_attempts_and_history(tmp_path: Path) -> None:
    source, target = await open_local(tmp_path / "source"), await open_local(tmp_path / "target")
    tried, held, large = (
        (await source.put(build_new("a", "b"))).claims,
        build_new(),
        build_new(data=await spooled(tmp_path / "source")),
    )
    await source.settle([build_end(tried[0]), build_deferral(tried[1], 10, notes=(build_note("attempt"),))])
    await source.put(held, claim=False)
    await hold(source, held.entry.queue_id)
    await source.put(large, claim=False)
    before = await read_all(source)
    assert await export_mail(source, tmp_path / "mail", AT) == 3
    assert source.entries_count == 0
    assert (tmp_path / "mail").stat().st_mode & 0o777 == 0o600
    assert await import_mail(target, tmp_path / "mail", AT) == (3, 0)
    assert await import_mail(target, tmp_path / "mail", AT) == (0, 3)
    assert await read_all(target) == before
    history = await target.history(tried[0].entry.queue_id)
    assert history is not None
    assert [note.event for note in history.notes] == ["received", "attempt", "moved"]
    claimed = await target.claim(10, AT + timedelta(minutes=10))
    await target.settle([build_end(claim) for claim in claimed])
    assert (len(claimed), target.entries_count) == (2, 1)
    await source.close()
    await target.close()


async def test_mail_comes_back_to_the_queue_that_it_left(tmp_path: Path) -> None:
    store = await open_local(tmp_path / "queue")
    for _ in range(2):
        await store.put(build_new(), claim=False)
    before = await read_all(store)
    assert await export_mail(store, tmp_path / "mail", AT) == 2
    assert await import_mail(store, tmp_path / "mail", AT) == (2, 0)
    assert await import_mail(store, tmp_path / "mail", AT) == (0, 2)
    assert await read_all(store) == before
    (first, second) = await store.claim(10, AT)
    await store.settle([build_end(first), build_end(second)])
    assert await import_mail(store, tmp_path / "mail", AT) == (0, 2)
    assert store.entries_count == 0
    await store.close()


async def test_a_file_that_was_cut_off_adds_nothing(tmp_path: Path) -> None:
    store = await open_local(tmp_path / "queue")
    for _ in range(3):
        await store.put(build_new())
    file = tmp_path / "mail"
    await export_mail(store, file, AT)
    lines = file.read_text().splitlines(keepends=True)
    for content in ("".join(lines[:-1]), "".join(lines)[:-200], "{}\n"):
        file.write_text(content)
        with pytest.raises(StoreError, match=r"is not whole|is no file of"):
            await import_mail(store, file, AT)
    with pytest.raises(FileExistsError):
        await export_mail(store, file, AT)
    assert store.entries_count == 0
    await store.close()


@pytest.mark.slow
async def test_a_page_of_an_export_ends_when_it_has_enough_mail_data(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("smtp_edge.core.queue.sql.writing.adoption.PAGE_BYTES", 500_000)
    store = await open_local(tmp_path / "from")
    for _ in range(5):
        await store.put(build_new(data=await spooled(tmp_path / "from", 300_000)), claim=False)
    assert len(await store.read_messages("", 50)) == 2
    assert await export_mail(store, tmp_path / "export", AT) == 5
    other = await open_local(tmp_path / "to")
    assert await import_mail(other, tmp_path / "export", AT) == (5, 0)
    await store.close()
    await other.close()
