"""`smtpmesh docs --search` lists the sections that have all words."""

import pytest
from click.testing import CliRunner

from smtp_edge.cli import cli
from smtp_edge.cli.setup.docs import split_page
from smtp_edge.cli.setup.docs_search import find_sections

PAGE = """\
# Queue

Mail waits here, but not beyond a quota.

## When mail bounces

Raise `queue.lifetime_s`, or **see** [the limits](elsewhere.md#rates).

```sh
## a comment
```

### Quotas

A day's mail may be counted, whatever the lifetime of the queue is.
"""


@pytest.mark.parametrize(
    ("query", "places"),
    [
        ("waits", ["page"]),
        ("BOUNCING", ["page#when-mail-bounces"]),
        ("quota", ["page#quotas", "page"]),
        ("counted mail", ["page#quotas"]),
        ("queue.lifetime_s", ["page#when-mail-bounces"]),
        ("comment", ["page#when-mail-bounces"]),
        ("elsewhere", []),
        ("mail NOT quota", ["page"]),
        ('"waits* ( \udcff', ["page"]),
        ("?", []),
    ],
)
def test_sections_with_all_words_are_found_and_headings_count_most(query, places):
    assert [found.place for found in find_sections(split_page("page", PAGE), query)] == places


def test_excerpt_is_one_line_without_markup():
    (found,) = find_sections(split_page("page", PAGE), "raise")
    assert found.text == "Raise queue.lifetime_s, or see the limits. ## a comment"


def test_result_names_a_section_that_the_command_shows():
    place = CliRunner().invoke(cli, ["docs", "--search", "symfony", "mailer"]).stdout.splitlines()[0]
    assert CliRunner().invoke(cli, ["docs", place]).stdout.startswith("## Symfony Mailer\n")


def test_long_list_is_cut_and_says_so():
    shown = CliRunner().invoke(cli, ["docs", "--search", "mail"]).stdout
    assert shown.count("\n    ") == 10
    assert "\n10 of " in shown


@pytest.mark.parametrize(
    ("arguments", "exit_code", "advice"),
    [
        (["--search", "xylophone"], 1, "no section has"),
        (["--search"], 2, "needs a word"),
        (["xylophone"], 2, "--search"),
        (["leaked", "password"], 2, "--search"),
    ],
)
def test_dead_end_says_how_to_go_on(arguments, exit_code, advice):
    result = CliRunner().invoke(cli, ["docs", *arguments])
    assert result.exit_code == exit_code
    assert advice in result.output
