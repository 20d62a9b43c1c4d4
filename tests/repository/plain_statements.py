"""Finds statements of the source that hold more than one thought. `lint` runs this, because ruff has no such rules.

python -m tests.repository.plain_statements
"""

import ast
import sys
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

ROOT = Path(__file__).parents[2]
PACKAGES = ("gossip", "router", "smtp_edge")
DECISIONS_PER_LINE_MAX = 3
JOINT = "assign one value in a statement"
CROWDED = f"this line makes more than {DECISIONS_PER_LINE_MAX} decisions: give a part of it a name"


def check(source: str) -> list[tuple[int, str]]:
    """Return the line number and the advice for each statement that is too dense."""
    nodes = list(ast.walk(ast.parse(source)))
    decisions = Counter(part.lineno for node in nodes for part in _list_decisions(node))
    crowded = [(line, CROWDED) for line, count in decisions.items() if count > DECISIONS_PER_LINE_MAX]
    return sorted([*crowded, *((node.lineno, JOINT) for node in nodes if _is_joint(node))])


def _list_decisions(node: ast.AST) -> Iterator[ast.AST]:
    """Yield the parts of a node at which the flow of control can go two ways."""
    match node:
        case ast.If() | ast.IfExp() | ast.While() | ast.For() | ast.AsyncFor():
            yield node
        case ast.BoolOp(values=[_, *later]):
            yield from later
        case ast.comprehension():
            yield from (node.iter, *node.ifs)


def _is_joint(node: ast.AST) -> bool:
    """Return True for `a, b = 1, 2`, but not for unpacking one value or for a swap."""
    match node:
        case ast.Assign(targets=[ast.Tuple(elts=names)], value=ast.Tuple(elts=values)):
            return sorted(map(ast.unparse, names)) != sorted(map(ast.unparse, values))
    return False


def main() -> int:
    paths = sorted(path for package in PACKAGES for path in (ROOT / package).rglob("*.py"))
    faults = [
        f"{path.relative_to(ROOT)}:{line}: {advice}" for path in paths for line, advice in check(path.read_text())
    ]
    print(*faults or [f"{len(paths)} files have plain statements"], sep="\n")
    return int(bool(faults))


if __name__ == "__main__":
    sys.exit(main())
