"""The files that `smtpmesh suppression` reads and writes."""

import contextlib
import csv
import io

import pytest
from click.testing import CliRunner
from hypothesis import given
from hypothesis import strategies as st

from smtp_edge.cli.mail.suppression import add
from smtp_edge.cli.mail.suppression_files import (
    ORIGINS,
    Listed,
    parse_address,
    parse_file,
    spell_address,
    write_csv,
    write_json,
)

FILES = {
    "list": "a@x.test\n\n# old\nb@x.test # moved\nb@x.test\n",
    "names": "Dead ones\na@x.test;Ann\nBob <b@x.test>\n",
    "sendgrid": 'status,reason,email\n5.1.1,"<c@x.test>,\nunknown",a@x.test\n5.1.1,ask c@x.test,b@x.test\n',
    "mailgun": "address,code,error,created_at\na@x.test,550,c@x.test,\nb@x.test\n",
    "spreadsheet": "sep=;\nExported by c@x.test;;\n\n#;Address;E-Mail \n1;High St, 2; a@x.test\n;;\n2;;b@x.test\n",
    "joined": "Reason\tEmail Address\nc@x.test\ta@x.test\n\ufeffReason\tEmail Address\n\tb@x.test\n",
    "postmark": "Email,Inactive\na@x.test,TRUE\nb@x.test,1\nc@x.test,0\nd@x.test,FALSE\n",
    "numbers": '[{"Email": "a@x.test", "Inactive": 1}, "b@x.test", {"Email": "c@x.test", "Inactive": 0}]',
    "ses json": '{"SuppressedDestinationSummaries": [{"EmailAddress": "a@x.test"}, {"EmailAddress": "b@x.test"}]}',
    "sendgrid json": '[{"reason": "c@x.test", "email": "a@x.test"}, "b@x.test"]',
    "mailgun pages": '{"items": [{"address": "a@x.test"}], "paging": {}}\n{"items": [{"address": "b@x.test"}]}',
    "postmark json": '{"Bounces": [{"From": "c@x.test", "Email": "a@x.test"}, {"Email": "b@x.test", "Inactive": true},'
    '{"Email": "c@x.test", "Inactive": false}]}',
}


@pytest.mark.parametrize("name", FILES)
def test_only_the_column_of_addresses_is_read(name):
    assert parse_file(FILES[name]) == [Listed("a@x.test"), Listed("b@x.test")]


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ("Email;Inactive\na@x.test;FALSCH\n", "line 2 has 'falsch' in the column 'inactive'"),
        ("From,Subject\nc@x.test,Hello\n", "line 1 names a column of senders"),
        ("", "the file has no address"),
        ("address,by,reason,since,until\na@x.test,,,,\n", "lacks the column 'origin'"),
        ("address,origin,until\na@x.test,bounce,\n", "lacks the column 'by'"),
        ("email\n\na@x.test\nb.x.test\n", "line 4 has no address"),
        ("reason,email\nc@x.test,\n", "line 2 has no address"),
        ("email,recipient\na@x.test,b@x.test\n", "columns 'email' and 'recipient'"),
        ("reason,email\nask,c@x.test,a@x.test\n", "line 2 has more cells"),
        ('email,reason\na@x.test,"open\nb@x.test,\n', "check its quotes"),
        ("email\na@x.test b@x.test\n", "line 2 cannot be read"),
        ("a@x.test\nemail\nb@x.test\n", "only line 2 names the columns"),
        ("c@x.test,a@x.test\n", "line 1 has several addresses"),
        ("550 write to <c@x.test>\n", "within a text"),
        ('{"dead": ["a@x.test"], "alive": ["b@x.test"]}', "in 'dead' or in 'alive'"),
        ('[{"email": "a@x.test"}', "begins like JSON"),
        ("address,origin,by,reason,since,until\na@x.test,bounce,,,01/02/2026,\n", "the time '01/02/2026'"),
    ],
)
def test_an_ambiguous_file_is_refused_with_its_cause(text, cause):
    with pytest.raises(ValueError, match=cause):
        parse_file(text)


def test_a_pattern_is_not_added_as_if_it_were_an_address(tmp_path):
    result = CliRunner().invoke(add, ["a@x.test", "*@x.test", "--admin", f"unix:{tmp_path}/none"])
    assert (result.exit_code, "*@x.test is a pattern" in result.output) == (2, True)


def test_the_operator_can_name_the_column():
    assert parse_file("email,Old one\nb@x.test,a@x.test\n", "old one") == [Listed("a@x.test")]


TEXT = st.text("=+-@#'\",; a1\xe4", max_size=6).map(str.strip)
ADDRESS = st.text("=+-#', a1", min_size=1, max_size=4).map(lambda local: spell_address(f"{local}@x.test"))
ENTRY = st.builds(Listed, ADDRESS, st.sampled_from(ORIGINS), TEXT, TEXT, st.just(1.7e9 + 0.25), st.just(1.8e9))


@pytest.mark.slow
@given(st.lists(ENTRY, max_size=4, unique_by=lambda item: item.address))
def test_an_export_is_read_as_the_same_list_and_has_no_formula(items):
    assert parse_file(write_csv(items)) == parse_file(write_json(items)) == items
    assert not any(cell.startswith(tuple("=+-@")) for row in csv.reader(io.StringIO(write_csv(items))) for cell in row)


@given(st.sampled_from(sorted(FILES)), st.integers(0, 100), st.integers(0, 9), st.text('",;\n[]{}@a ', max_size=4))
def test_a_damaged_file_gives_addresses_or_a_message(name, start, length, inserted):
    items = []
    with contextlib.suppress(ValueError):
        items = parse_file(FILES[name][:start] + inserted + FILES[name][start + length :])
    assert all(parse_address(item.address) == item.address for item in items)
