"""Checks a table of settings, such as a sink's `with`, against the annotations of the constructor that receives it.

The parser and its messages are those of `section`. A setting without an annotation, or with one that TOML cannot
express or that cannot be evaluated, takes any value.
"""

import inspect
import math
from annotationlib import Format
from collections import abc
from pathlib import Path
from types import NoneType, SimpleNamespace, UnionType
from typing import Any, Literal, Union, get_args, get_origin, get_type_hints

from smtp_edge.config.values.problem import Problem, suggest
from smtp_edge.config.values.section import Parser, convert_like, convert_plain, must_be

_LISTS = (list, tuple, set, frozenset, abc.Sequence, abc.Collection, abc.Iterable, abc.Set)
_TABLES = (dict, abc.Mapping)


def read_signature(kind: type) -> inspect.Signature:
    """Return the signature of a constructor, whose annotations may use names that only a type checker imports."""
    return inspect.signature(kind, annotation_format=Format.FORWARDREF)


def parse_arguments(kind: type, given: abc.Mapping[str, Any]) -> tuple[dict[str, Any], list[Problem]]:
    """Return the settings converted to the annotated types, and all mistakes. Use no value that has a mistake."""
    parser = _ArgumentParser({})
    parameters = read_signature(kind).parameters.values()
    named = {item.name: item for item in parameters if item.kind not in (item.VAR_POSITIONAL, item.VAR_KEYWORD)}
    takes_others = any(item.kind is item.VAR_KEYWORD for item in parameters)
    arguments = dict(given)
    for name, value in given.items():
        if name in named:
            arguments[name] = parser.parse(_evaluate(kind, named[name]), value, name)
        elif not takes_others:
            parser.problems.append(Problem(name, f"unknown key; {suggest(name, named, 'keys')}"))
    missing = (name for name, item in named.items() if item.default is item.empty and name not in given)
    return arguments, [*parser.problems, *(Problem(name, "is required") for name in missing)]


def keep_written(factory: type, given: dict[str, Any], parsed: dict[str, Any]) -> dict[str, Any]:
    """Return the settings as written, except for text where the default or the annotation is a number or a bool."""
    defaults = {name: parameter.default for name, parameter in read_signature(factory).parameters.items()}
    texts = (name for name, value in given.items() if isinstance(value, str) and value)
    numbers = {name: parsed[name] for name in texts if isinstance(parsed[name], int | float)}
    return {name: convert_like(defaults.get(name), value) for name, value in (given | numbers).items()}


def _evaluate(kind: Any, parameter: inspect.Parameter) -> Any:
    """Evaluate one annotation alone, because another one may use a name that only a type checker imports."""
    holder = SimpleNamespace(__annotations__={"it": parameter.annotation})
    try:
        return get_type_hints(holder, getattr(inspect.unwrap(kind.__init__), "__globals__", {}))["it"]
    except Exception:  # an annotation may be any expression
        return Any


def _build_empty(origin: Any) -> Any:
    """Return the empty value for a text, a truth value, a table or a list."""
    if origin in (str, bool):
        return origin()
    return {} if origin in _TABLES else ()


class _ArgumentParser(Parser):
    def convert(self, kind: Any, value: Any, place: str) -> Any:
        """Convert a value to the type in a constructor's annotation. A type that is not known takes any value."""
        origin = get_origin(kind) or kind
        arguments = get_args(kind)
        if origin in (Union, UnionType):
            return self._convert_union([item for item in arguments if item is not NoneType], value, place)
        if origin is abc.Callable:
            raise ValueError("cannot be set in a configuration")
        if not value and origin in (str, bool, *_LISTS, *_TABLES):  # an empty variable or `false` turns a setting off
            return _build_empty(origin)
        if origin in _LISTS:
            is_uniform = len(arguments) == 1 or arguments[1:] == (...,)
            return self.convert_list(arguments[0] if is_uniform else Any, value, place)
        if origin in _TABLES:
            return self._convert_mapping(arguments[-1] if arguments else Any, value, place)
        if origin in (int, float) and value == math.inf:  # which means "no limit"
            return value
        return convert_plain(kind, value) if origin in (Literal, str, bool, int, float, Path) else value

    def _convert_mapping(self, item_kind: Any, value: Any, place: str) -> dict[str, Any]:
        """Convert a table whose values all have the type `item_kind`."""
        if not isinstance(value, dict):
            raise must_be("a table", value)
        return {self.clean(key, place): self.parse(item_kind, item, f"{place}.{key}") for key, item in value.items()}

    def _convert_union(self, kinds: list[Any], value: Any, place: str) -> Any:
        """Convert a value to its own type if that is allowed, or else to the first that fits, or else to the last."""
        if abc.Sequence[str] in kinds:  # the value may be a list in one text
            value = self.clean(value, place)
        for kind in sorted(kinds, key=lambda kind: kind is not type(value)):
            trial = _ArgumentParser({})
            converted = trial.parse(kind, value, place)
            if not trial.problems:
                return converted
        return self.convert(kinds[-1], value, place)
