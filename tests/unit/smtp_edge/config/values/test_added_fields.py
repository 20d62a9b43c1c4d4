"""A smart host can add only well-formed header fields that leave DKIM signatures valid."""

import pytest

from smtp_edge.config.values.types import parse_added_field
from smtp_edge.features.builtin_sinks.dkim.sink import SIGNED


@pytest.mark.parametrize("field", ["X-Set", "X-Set:", "X Set: a", ".X: a", "X: a\r\nBcc: b", "X: ü", "X: " + "a" * 996])
def test_a_malformed_field_is_refused(field: str) -> None:
    with pytest.raises(ValueError, match="is not a header field"):
        parse_added_field(field)


def test_no_field_that_is_signed_can_be_added() -> None:
    assert parse_added_field("X-Set :prod ") == "X-Set: prod"
    for name in SIGNED:
        with pytest.raises(ValueError, match="DKIM"):
            parse_added_field(f"{name.title()}: x")
