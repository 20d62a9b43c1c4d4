"""What Postfix takes from a trusted device, a node takes too. The benchmark `odd_sessions` is the long form."""

from pathlib import Path

import pytest

from tests.long_form import FULL
from tests.support.processes import odd_sessions
from tests.support.servers.postfix import missing


@pytest.mark.peer("postfix")
@pytest.mark.skipif(bool(missing()), reason=missing() or "postfix")
def test_a_node_delivers_what_postfix_delivers(folder: Path) -> None:
    outcomes = odd_sessions.compare(folder, seed=1, count=2000 if FULL else 200)
    assert [outcome for outcome in outcomes if outcome.is_fault] == []
    assert sum(outcome.node is not None for outcome in outcomes) > len(outcomes) / 2


def test_the_table_lists_each_difference() -> None:
    page = Path(__file__).with_name("odd_sessions.md").read_text()
    tables = [table for table in vars(odd_sessions).values() if isinstance(table, tuple)]
    rows = [choice.row for table in tables for choice in table if isinstance(choice, odd_sessions.Odd)]
    rows.append(odd_sessions.CONTINUED.row)
    assert [row for row in rows if f"\n| {row}" not in page] == []
