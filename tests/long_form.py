"""Tells whether tests run in their long form: with more seeds, examples, members or simulated time than CI affords."""

import os

import pytest

FULL = os.environ.get("SMTPMESH_E2E_FULL") == "1"


def for_release(*values: object) -> list[object]:
    """Mark values of a test's parameter, or tuples for several, so that `.ci/run` tries them only with `--release`."""
    rows = (value if type(value) is tuple else (value,) for value in values)
    return [pytest.param(*row, marks=pytest.mark.release) for row in rows]
