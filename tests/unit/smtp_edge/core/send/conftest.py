"""Transactions time out by `time.monotonic`, so these tests put it on the event loop's clock."""

import pytest


@pytest.fixture(autouse=True)
def steady(steady_monotonic: None) -> None:
    """Use `steady_monotonic` in every test of this folder."""
