"""Sets a context variable for a block that awaits."""

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar


@contextmanager
def setting[T](variable: ContextVar[T], value: T) -> Iterator[None]:
    """Give a variable a value within the block."""
    token = variable.set(value)
    is_abandoned = False
    try:
        yield
    except GeneratorExit:  # the garbage collector closes an abandoned task, in the context of whichever is running
        is_abandoned = True
        raise
    finally:
        if not is_abandoned:
            variable.reset(token)
