"""A line of `find --archive` is read as it was written, also after an editor or a spreadsheet has saved it."""

import csv
import io
import re
from contextlib import suppress
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from smtp_edge.tools.resend_list import LineError, ListedMail, build_line, parse_line

FILES = st.text("aü'@ ,;#", min_size=1).map("/{}/1.eml".format).map(Path)
ADDRESSES = st.text("aü'+- ,;#", min_size=1).map('"{}"@a.test'.format) | st.sampled_from(["o'neil@a.test", "-a@a.eml"])
LINES = st.builds(build_line, FILES, st.lists(ADDRESSES, min_size=1), st.lists(ADDRESSES))


@given(LINES, st.sampled_from(["", " ", "\t", "\xa0", "\u200b"]), st.sampled_from(["", " ", ",,", ";", "\t", "\xa0"]))
def test_a_padded_line_is_read_as_it_was_written(line, before, after):
    assert parse_line(f"{before}{line}{after}") == line


@given(LINES, st.sampled_from(",;\t"), st.sampled_from([csv.QUOTE_ALL, csv.QUOTE_MINIMAL]), st.booleans())
def test_a_line_is_read_from_one_cell_or_from_a_cell_for_each_word(line, delimiter, quoting, is_divided):
    cells = re.findall(r"""(?:'[^']*'|"'"|[^ ])+""", str(line)) if is_divided else [str(line)]
    saved = io.StringIO()
    csv.writer(saved, delimiter=delimiter, quoting=quoting, lineterminator="").writerow([*cells, ""])
    assert parse_line(saved.getvalue()) == line


@given(st.lists(st.sampled_from(["/a.eml", "--", "--check=", "a@b", *" ,\"'\\#\t"])).map("".join))
def test_garbage_raises_only_our_error(text):
    with suppress(LineError):
        line = parse_line(text)
        assert line is None or line.recipients


@pytest.mark.parametrize("text", ["", " ", ",,", '"",""', "# /a.eml -- a@b", "/a.eml -- ", "/a.eml --check=1 --"])
def test_a_line_without_addresses_sends_nothing(text):
    assert parse_line(text) is None


def test_the_target_of_an_alias_belongs_only_to_its_own_file():
    line = build_line(Path("/1.eml"), ["ann@a.test", "bob@a.test"], ["ann@a.test", "sales@a.test"])
    edited = ListedMail(line.file, ("Bob@a.test", "eve@a.test", "ANN@a.test"), line.codes)
    assert edited.list_foreign(["ann@a.test", "sales@a.test"]) == ["eve@a.test"]
    assert ListedMail(Path("/2.eml"), ("bob@a.test",), line.codes).list_foreign(["sales@a.test"]) == ["bob@a.test"]
