"""Provides the `value` decorator for immutable classes that are created for every message and so must be fast."""

import dataclasses
from dataclasses import dataclass
from types import new_class
from typing import TYPE_CHECKING, dataclass_transform

import msgspec

__all__ = ["replace", "value"]


if TYPE_CHECKING:  # mypy checks the names of the fields only for this function
    from dataclasses import replace
else:

    def replace(item, /, **changes):
        """Do what `dataclasses.replace` does, and for a `value` ten times as fast."""
        copy = msgspec.structs.replace if isinstance(item, msgspec.Struct) else dataclasses.replace
        return copy(item, **changes)


@dataclass_transform(frozen_default=True)
def value[T](kind: type[T]) -> type[T]:
    """Turn a class into a frozen `msgspec.Struct`, which is quicker to create, compare and hash than a dataclass.

    `dataclasses.replace` and `asdict` accept its instances. The class must have no bases, and only plain defaults.
    """
    body = {name: item for name, item in vars(kind).items() if name not in ("__dict__", "__weakref__")}
    options = {"frozen": True, "weakref": True}
    struct = new_class(kind.__name__, (msgspec.Struct,), options, lambda namespace: namespace.update(body))
    return dataclass(init=False, repr=False, eq=False, match_args=False)(struct)
