"""Reads what the fields of `Settings` say about the sections and keys of node.toml.

The page of keys and the example file are made from this. `smtp_edge.config.settings` says how a key is described.
"""

import re
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from types import NoneType, UnionType
from typing import Annotated, Any, Literal, Union, get_args, get_origin

from msgspec import NODEFAULT, Meta
from msgspec.structs import FieldInfo

from smtp_edge.config.diff import RESTART
from smtp_edge.config.settings import Settings
from smtp_edge.config.values.section import Section, list_keys
from smtp_edge.config.workers import SHARED
from tests.manual.fields import read_field_docstrings
from tests.manual.markdown import Undescribed

TYPES = {bool: "true or false", int: "whole number", float: "number", Path: "path"}
SIZES = {"TiB": 1024**4, "GiB": 1024**3, "MiB": 1024**2}
IF_ABSENT = "If absent: "
"""Begins the sentence that says what applies without a key, where no value of the key has the same effect."""
_EXAMPLE = re.compile(r"^Example: (.*)", re.MULTILINE)


@dataclass(frozen=True, slots=True)
class Key:
    """One key of a section."""

    section: str
    name: str
    annotation: Any
    default: Any
    """NODEFAULT if the key is required."""
    description: str
    """Plain text on one line."""
    example: str
    """A value in TOML, or an empty string."""

    @property
    def full_name(self) -> str:
        return f"{self.section}.{self.name}"

    @property
    def is_required(self) -> bool:
        return self.default is NODEFAULT

    @property
    def is_absent_by_default(self) -> bool:
        return self.default is None or IF_ABSENT in self.description

    @property
    def needs_restart(self) -> bool:
        return self.full_name in RESTART or self.section in RESTART

    @property
    def is_divided_among_workers(self) -> bool:
        return self.name in SHARED.get(self.section, ())


@dataclass(frozen=True, slots=True)
class DescribedSection:
    """One section of node.toml."""

    name: str
    is_list: bool
    is_optional: bool
    """True if the heading alone switches something on."""
    description: str
    keys: list[Key]

    @property
    def heading(self) -> str:
        return f"[[{self.name}]]" if self.is_list else f"[{self.name}]"


def list_sections() -> Iterator[DescribedSection]:
    """Yield the sections with their keys, in the order of the fields. Raises Undescribed."""
    for name, field in list_keys(Settings).items():
        is_list = get_origin(field.type) is tuple
        is_optional = field.default is None
        model = get_args(field.type)[0] if is_list or is_optional else field.type
        docstrings = read_field_docstrings(model)
        keys = [build_key(name, item, docstrings.get(item.name, "")) for item in list_keys(model).values()]
        _, _, description = " ".join(model.__doc__.split()).partition(": ")
        yield DescribedSection(name, is_list, is_optional, description[:1].upper() + description[1:], keys)


def build_key(section: str, field: FieldInfo, docstring: str) -> Key:
    """Combine a field with its docstring. Raises Undescribed."""
    example = _EXAMPLE.search(docstring)
    key = Key(
        section=section,
        name=field.encode_name,
        annotation=field.type,
        default=field.default if field.default_factory is NODEFAULT else field.default_factory(),
        description=" ".join(_EXAMPLE.sub("", docstring).split()),
        example=example[1] if example else "",
    )
    if not key.description:
        raise Undescribed(f"the field of {key.full_name} has no docstring")
    if not key.example and (key.is_required or key.default is None):
        raise Undescribed(f"{key.full_name} has no default to show; end its docstring with a line `Example: VALUE`")
    return key


def describe_type(annotation: Any) -> str:
    """Return the words for the TOML type that an annotation accepts."""
    kind = _unwrap(annotation)
    origin = get_origin(kind)
    if origin is tuple:
        return "list"
    if origin is dict or (isinstance(kind, type) and issubclass(kind, Section)):
        return "table"
    return TYPES.get(kind, "text")


def list_choices(annotation: Any) -> list[str]:
    """Return the words that a value, or each item of a list, can be. Empty if it is not limited to some."""
    kind = _unwrap(annotation)
    if get_origin(kind) is tuple:
        return list_choices(get_args(kind)[0])
    return [str(word) for word in get_args(kind) if word] if get_origin(kind) is Literal else []


def describe_bounds(key: Key) -> str:
    """Return the words for the bounds of a key. Empty if it has none, or if it only must not be negative."""
    annotation = _remove_none(key.annotation)
    rules = get_args(annotation) if get_origin(annotation) is Annotated else ()
    bounds = next((rule for rule in rules if isinstance(rule, Meta)), Meta())
    if bounds.max_length is not None:
        amount = f"{bounds.max_length} {'characters' if _unwrap(annotation) is str else 'items'}"
        return amount if bounds.min_length == bounds.max_length else f"up to {amount}"
    if bounds.le is None:
        return f"{_format_bound(key, bounds.ge)} and up" if bounds.ge else ""
    if bounds.ge is None:
        return f"up to {_format_bound(key, bounds.le)}"
    return f"{_format_bound(key, bounds.ge)} to {_format_bound(key, bounds.le)}"


def _format_bound(key: Key, bound: float) -> str:
    for unit, size in SIZES.items():
        if "bytes" in key.name and bound >= size and bound % size == 0:
            return f"{bound // size} {unit}"
    return str(bound)


def _unwrap(annotation: Any) -> Any:
    """Return the type in an annotation, without None and without its rules."""
    kind = _remove_none(annotation)
    return get_args(kind)[0] if get_origin(kind) is Annotated else kind


def _remove_none(annotation: Any) -> Any:
    is_optional = get_origin(annotation) in (Union, UnionType) and NoneType in get_args(annotation)
    return get_args(annotation)[0] if is_optional else annotation
