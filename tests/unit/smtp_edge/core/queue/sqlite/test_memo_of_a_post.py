"""The summary that neighbours keep of a queue names a large post, and does not read its members."""

from pathlib import Path
from unittest import mock

from smtp_edge.core.queue.sql import runs
from smtp_edge.core.queue.sql.queue_memo import RECIPIENTS_MAX, digest_message
from tests.unit.smtp_edge.core.queue.builders import build_new, build_post
from tests.unit.smtp_edge.core.queue.sqlite.stores import build_store


async def test_only_the_recipients_of_other_mail_are_read(tmp_path: Path) -> None:
    store = build_store(tmp_path)
    await store.open()
    news = [build_new(), build_post(RECIPIENTS_MAX + 1), build_new()]
    for new in news:
        await store.put(new, claim=False)
    with mock.patch.object(runs, "decode_recipients", wraps=runs.decode_recipients) as decode:
        waiting = await store._ask(runs._read_waiting)
    await store.close()
    assert [waiting.messages[digest_message(new.entry.queue_id)] is None for new in news] == [False, True, False]
    assert decode.call_count == 2
