"""Documents and conditions of the queue's rows."""

import json
import sqlite3
from contextlib import closing
from dataclasses import replace
from itertools import product
from pathlib import Path

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from smtp_edge.core.queue.sql.schema.rows import decode_entry, encode_entry, match_keys, to_json
from smtp_edge.envelope import BodyType
from tests.unit.smtp_edge.core.queue.builders import build_new

KEYS = list(product("abc", range(3)))


@given(st.text() | st.text(st.characters(max_codepoint=127)))
@example("".join(map(chr, range(128))))
@example("\udc80")
def test_documents_are_written_as_by_the_standard_library(text: str) -> None:
    document = {"sender": text, "recipients": [[text, 6]], "trace": (text,), "verp": False}
    assert to_json(document) == json.dumps(document, separators=(",", ":"))


@pytest.mark.slow
@given(st.lists(st.sampled_from(KEYS), min_size=1))
def test_a_condition_matches_its_keys_and_no_others(keys: list[tuple[str, int]]) -> None:
    with closing(sqlite3.connect(":memory:")) as connection:
        connection.execute("CREATE TABLE delivery (queue_id, copy)")
        connection.executemany("INSERT INTO delivery VALUES (?, ?)", KEYS)
        condition, values = match_keys(keys)
        assert set(connection.execute(f"SELECT * FROM delivery WHERE {condition}", values)) == set(keys)


def test_events_are_stored_so_that_a_release_without_them_cannot_take_them_for_mail() -> None:
    document = encode_entry(replace(build_new().entry, has_events=True))
    assert decode_entry(("q", "", 0, 0, 0, None, document), None, Path).has_events
    assert json.loads(document)["body_type"] not in set(BodyType)
