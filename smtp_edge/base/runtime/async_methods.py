"""Checks that the methods of a plugin which the node awaits are defined with `async def`."""

import inspect
from collections.abc import Iterable


def is_async(method: object) -> bool:
    """Return True if `method` is a coroutine function, or a decorator or callable object around one."""
    if not callable(method):
        return False
    return any(map(inspect.iscoroutinefunction, (method, inspect.unwrap(method), type(method).__call__)))


def check_async(plugin: type, names: Iterable[str]) -> None:
    """Raise ValueError if the class has a method with one of these names that is not async."""
    for name in names:
        if hasattr(plugin, name) and not is_async(getattr(plugin, name)):
            raise ValueError(f"{plugin.__name__}.{name} must be defined with `async def`, because the node awaits it")
