"""Tells whether tests run in their long form: with more seeds, examples, members or simulated time than CI affords."""

import os

import pytest

FULL = os.environ.get("SMTPMESH_E2E_FULL") == "1"


def for_release(*values: object) -> list[object]:
    """Mark values of a test's parameter, so that `.ci/run` tries them only with `--release`."""
    return [pytest.param(value, marks=pytest.mark.release) for value in values]
