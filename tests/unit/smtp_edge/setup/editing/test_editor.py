"""An edit changes one value of a TOML text, however that is spelt, and keeps all the rest."""

import pytest
import tomlkit

from smtp_edge.setup.editing.editor import EditError, Editor, Place

INTERLEAVED = """\
[[sink]]
use = "first"

[[route]]
via = ["mx"]
[sink.with]
text = '''
[[sink]]
key = "in a text"
'''

# the signer
[[sink]]
use = "dkim"
[[route]]
[sink.with]
key = "old"  # since May
"""


def set_value(text: str, place: Place, value: object) -> str:
    editor = Editor(text)
    editor.set(place, value)
    return editor.format()


def remove(text: str, place: Place) -> str:
    editor = Editor(text)
    editor.remove(place)
    return editor.format()


def test_tomlkit_alone_would_reorder_sections() -> None:
    text = "[[sink]]\n[[route]]\n[[sink]]\n"
    assert tomlkit.parse(text).as_string() == "[[sink]]\n[[sink]]\n[[route]]\n"


def test_interleaved_sections_keep_their_order() -> None:
    assert set_value(INTERLEAVED, ("sink", 1, "with", "key"), "new") == INTERLEAVED.replace('"old"', '"new"')


@pytest.mark.parametrize(
    ("before", "after"),
    [
        ("[node]\nworkers=1 # one\n", "[node]\nworkers=2 # one\n"),
        ("  [ 'node' ]\n\t\"workers\"\t= 1_0", "  [ 'node' ]\n\t\"workers\"\t= 2\n"),
        ('[node]\nworkers = "${CORES}"\n', "[node]\nworkers = 2\n"),
        ("node . workers = 1\n", "node . workers = 2\n"),
        ("node = {workers=1,a=true} # x\n", "node = {workers=2,a=true} # x\n"),
        ("[node]\n# workers = 4\nworkers = 1\n", "[node]\n# workers = 4\nworkers = 2\n"),
        ("[node]\n  #workers = 4 # cores\n[log]\n", "[node]\n  workers = 2 # cores\n[log]\n"),
        ("[node]\n# workers = as many as cores\n", "[node]\nworkers = 2\n# workers = as many as cores\n"),
        ("[node]\n# [workers]\n# workers.a = 1\n", "[node]\nworkers = 2\n# [workers]\n# workers.a = 1\n"),
        ("[node]\n[log]\n# workers = 4\n", "[node]\nworkers = 2\n[log]\n# workers = 4\n"),
        ("[node] # \u2028 is no line end\n", "[node] # \u2028 is no line end\nworkers = 2\n"),
        ('node.name = "a"\n[log]\n', 'node.name = "a"\nnode.workers = 2\n[log]\n'),
    ],
)
def test_a_key_is_set_in_any_spelling(before: str, after: str) -> None:
    assert set_value(before, ("node", "workers"), 2) == after


def test_a_list_that_grows_keeps_its_comments() -> None:
    before = "domain = [\n  'a.test',  # the shop [1]\n]\n"
    after = "domain = [\n  'a.test',  # the shop [1]\n  \"b.test\",\n]\n"
    assert set_value(before, ("domain",), ["a.test", "b.test"]) == after


def test_control_characters_are_written_as_toml_1_0_has_them() -> None:
    assert set_value('key = ""\n', ("key",), "\x1b\x7fü") == 'key = "\\u001b\\u007fü"\n'


@pytest.mark.parametrize(
    ("before", "after"),
    [
        ('[mx]\n# why\nhelo = "a"\n# the port\nport = 26\n', "[mx]\n# the port\nport = 26\n"),
        ('[mx]\nhelo = "a"\n', "[mx]\n"),
        ('mx.helo = "a"\nlog.level = "info"\n', 'log.level = "info"\n'),
    ],
)
def test_a_key_is_removed_with_its_comments(before: str, after: str) -> None:
    assert remove(before, ("mx", "helo")) == after


def test_an_inline_table_gains_and_loses_keys() -> None:
    editor = Editor("mx = {helo = 'a', port = 26} # x\n")
    editor.set(("mx", "dane"), False)
    editor.remove(("mx", "helo"))
    assert editor.format().replace(" ", "") == "mx={port=26,dane=false}#x\n"


def test_a_list_of_sections_is_removed_with_its_subtables() -> None:
    assert remove(INTERLEAVED, ("sink",)) == '\n[[route]]\nvia = ["mx"]\n[[route]]\n'


def test_a_new_section_goes_to_the_end_of_the_file() -> None:
    editor = Editor(INTERLEAVED + "[log]")
    editor.append_section("sink", '[[sink]]\nuse = "last"\n')
    assert editor.format() == INTERLEAVED + '[log]\n[[sink]]\nuse = "last"\n'


def test_no_section_can_be_added_to_an_inline_list() -> None:
    with pytest.raises(EditError):
        Editor("sink = []\n").append_section("sink", "[[sink]]\n")


def test_no_key_can_be_added_to_a_table_that_is_only_implied() -> None:
    with pytest.raises(EditError):
        set_value("[node.more]\n", ("node", "workers"), 2)
