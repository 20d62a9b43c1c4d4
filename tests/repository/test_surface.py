"""Programs that follow the manual of the last release keep working: every name that it shows is still offered."""

from tests.repository.surface import RECORD, collect_surface


def test_every_recorded_name_is_still_offered() -> None:
    recorded = set(RECORD.read_text("utf-8").splitlines())
    assert sorted(recorded - collect_surface()) == []
