"""Reads the docstrings that follow the fields of a class. Python discards them, so they are taken from the source."""

import ast
import inspect
import itertools


def read_field_docstrings(kind: type) -> dict[str, str]:
    """Return the docstring of each field that has one, by the field's name and in the order of the class."""
    (definition,) = ast.parse(inspect.getsource(kind)).body
    docstrings = {}
    for statements in itertools.pairwise(definition.body):
        match statements:
            case (
                ast.AnnAssign(target=ast.Name(id=name)) | ast.Assign(targets=[ast.Name(id=name)]),
                ast.Expr(value=ast.Constant(value=str(docstring))),
            ):
                docstrings[name] = inspect.cleandoc(docstring)
    return docstrings
