"""The check of `lint` for statements that hold more than one thought."""

import pytest

from tests.repository.plain_statements import CROWDED, JOINT, check


@pytest.mark.parametrize(
    ("source", "faults"),
    [
        ("a, b = 1, []", [(1, JOINT)]),
        ("a, b = b, a", []),
        ("a, b = divmod(7, 2)", []),
        ("if a and b or c:\n    pass", []),
        ("pass\nif a and (b or c or d):\n    pass", [(2, CROWDED)]),
        ("x = [a if b else c for a in d if e and f]", [(1, CROWDED)]),
        ("x = (\n    a\n    or b\n    or c\n    or d\n    or e\n)", []),
    ],
)
def test_joint_assignments_and_crowded_lines_are_found(source: str, faults: list[tuple[int, str]]) -> None:
    assert check(source) == faults
