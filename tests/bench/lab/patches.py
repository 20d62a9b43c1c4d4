"""Changes the source text of product functions for the duration of a block, so that the product needs no switches.

Only benches use patches. No test does, so that restructuring the code breaks no test.
"""

import __future__

import inspect
import textwrap
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager
from types import CodeType
from typing import Any, NamedTuple


class Patch(NamedTuple):
    """A replacement in the source of a function or a property."""

    function: Any
    old: str
    new: str


class StalePatchError(LookupError):
    """A patch no longer fits the code."""


def check_fit(name: str, patches: Iterable[Patch]) -> bool:
    """Return whether the patches fit the code, and print the reason if they do not."""
    try:
        with apply_patches(patches):
            return True
    except StalePatchError as error:
        print(f"{name}: STALE PATCH: {error}", flush=True)
        return False


@contextmanager
def apply_patches(patches: Iterable[Patch]) -> Iterator[None]:
    """Apply patches. Raises StalePatchError."""
    sources: dict[Any, str] = {}
    for patch in patches:
        function = getattr(patch.function, "fget", patch.function)
        source = sources.get(function) or textwrap.dedent(inspect.getsource(function))
        if source.count(patch.old) != 1:
            raise StalePatchError(f"{function.__qualname__} does not contain {patch.old!r} exactly once")
        sources[function] = source.replace(patch.old, patch.new)
    with ExitStack() as stack:
        for function, source in sources.items():
            stack.callback(setattr, function, "__code__", function.__code__)
            function.__code__ = _compile(source, function.__name__)
        yield


def _compile(source: str, name: str) -> CodeType:
    module = compile(source, "<patched>", "exec", __future__.annotations.compiler_flag)
    return next(code for code in _list_nested(module) if code.co_name == name)


def _list_nested(code: CodeType) -> Iterator[CodeType]:
    """Yield the code objects within another. That of a generic function lies within that of its type parameters."""
    for item in code.co_consts:
        if isinstance(item, CodeType):
            yield item
            yield from _list_nested(item)
