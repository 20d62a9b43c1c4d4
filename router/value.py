"""Values that are made for every message: immutable, and quick to make."""

from __future__ import annotations

from dataclasses import dataclass
from types import new_class
from typing import TypeVar, dataclass_transform

import msgspec

T = TypeVar("T")


@dataclass_transform(frozen_default=True)
def value(kind: type[T]) -> type[T]:
    """Like `dataclass(frozen=True, slots=True)`, but made, compared and hashed natively, as a `msgspec.Struct`.

    `dataclasses.replace` and `asdict` take its instances. The class has no bases, and its defaults are plain values.
    """
    body = {name: item for name, item in vars(kind).items() if name not in ("__dict__", "__weakref__")}
    options = {"frozen": True, "weakref": True}
    struct = new_class(kind.__name__, (msgspec.Struct,), options, lambda namespace: namespace.update(body))
    return dataclass(init=False, repr=False, eq=False, match_args=False)(struct)
