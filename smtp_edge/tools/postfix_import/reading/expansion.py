"""Expands `$name` in the value of a parameter, with all forms that postconf(5) defines.

$name  ${name}  $(name)             the value of another parameter
${name?text}  ${name:text}          the text if the parameter is not empty, or if it is empty
${name?{text}:{other}}              one of the two texts
${{left} < {right} ? {a} : {b}}     a comparison of numbers or texts, or with `<level` of compatibility levels
$$                                  a dollar sign
"""

import operator
import re
from collections.abc import Callable
from typing import Any

from smtp_edge.tools.postfix_import.reading.syntax import PostfixError

DEPTH_MAX = 100
"""Most levels of references within references, as in Postfix. A parameter that refers to itself ends here."""
STEPS_MAX = 20_000
"""Most references in the expansion of one value. A few lines that each repeat the next one could need billions."""
CHARACTERS_MAX = 4_000_000
"""Most characters that the references in one value may expand to, which bounds the memory of the import."""
_NAME = re.compile(r"\w+", re.ASCII)
_COMPARISON = re.compile(r"\s*(==|!=|<=|>=|<|>)(level)?\s*")
_OPERATORS: dict[str, Callable[[Any, Any], bool]] = {
    "==": operator.eq, "!=": operator.ne, "<=": operator.le, ">=": operator.ge, "<": operator.lt, ">": operator.gt,
}  # fmt: skip
_CLOSING = {"{": "}", "(": ")"}


class Expansion:
    """The expansion of one value. `find` returns the unexpanded value of a parameter, or "" for an unknown one."""

    def __init__(self, find: Callable[[str], str]) -> None:
        self._find = find
        self._steps = 0

    def expand(self, text: str, depth: int = 0) -> str:
        """Return the text with all references replaced. Raises PostfixError."""
        if depth > DEPTH_MAX:
            raise PostfixError("refers to itself")
        parts = []
        place = 0
        size = 0
        while (dollar := text.find("$", place)) >= 0:
            value, end = self._expand_reference(text, dollar + 1, depth + 1)
            parts += [text[place:dollar], value]
            place = end
            size += len(value)
            self._steps += 1
            if self._steps > STEPS_MAX or size > CHARACTERS_MAX:
                raise PostfixError(f"expands to more than {STEPS_MAX} references or {CHARACTERS_MAX} characters")
        return "".join(parts) + text[place:]

    def _expand_reference(self, text: str, start: int, depth: int) -> tuple[str, int]:
        """Return the value of the reference that follows a dollar sign, and the place after that reference."""
        if text.startswith("$", start):
            return "$", start + 1
        if text[start : start + 1] in _CLOSING:
            inner, end = _cut_brackets(text, start)
            return self._evaluate(inner.lstrip(), depth), end
        if name := _NAME.match(text, start):
            return self.expand(self._find(name[0]), depth), name.end()
        raise PostfixError("has a `$` without a name; a dollar sign is written `$$`")

    def _evaluate(self, inner: str, depth: int) -> str:
        """Return the value of the expression between the brackets of `${...}` or `$(...)`."""
        if inner.startswith("{"):
            holds, rest = self._compare(inner, depth)
            if not rest:
                return "true" if holds else ""
        elif name := _NAME.match(inner):
            value = self._find(name[0])
            rest = inner[name.end() :].lstrip()
            if not rest:
                return self.expand(value, depth)
            holds = bool(value)  # Postfix tests the value before it is expanded
        else:
            raise PostfixError("has a `${...}` without a name")
        if_true, if_false = _split_branches(rest)
        return self.expand(if_true if holds else if_false, depth)

    def _compare(self, inner: str, depth: int) -> tuple[bool, str]:
        """Evaluate the comparison at the start of an expression. Return its result and the remaining text."""
        left, end = _cut_brackets(inner, 0)
        sign = _COMPARISON.match(inner, end)
        if sign is None or not inner.startswith("{", sign.end()):
            raise PostfixError("has a comparison that is not of the form {left} == {right}")
        right, end = _cut_brackets(inner, sign.end())
        sides: list[Any] = [self.expand(left, depth), self.expand(right, depth)]
        if sign[2] or all(side.isdecimal() for side in sides):
            sides = [_parse_level(side) for side in sides]
        return _OPERATORS[sign[1]](*sides), inner[end:].strip()


def _split_branches(text: str) -> tuple[str, str]:
    """Split `?yes`, `:no` or `?{yes}:{no}` into the texts for a true and a false condition."""
    sign = text[0]
    first = text[1:]
    second = ""
    if sign not in "?:":
        raise PostfixError("has a `${...}` in which neither `?` nor `:` follows the name")
    if first.lstrip().startswith("{"):
        braced = first.strip()
        first, end = _cut_brackets(braced, 0)
        rest = braced[end:].lstrip()
        if rest and (sign != "?" or not rest.startswith(":")):
            raise PostfixError("has a `${...}` with text after its last branch")
        second = rest[1:]
        if second.lstrip().startswith("{"):
            second = _cut_brackets(second.lstrip(), 0)[0]
    return (first, second) if sign == "?" else ("", first)


def _cut_brackets(text: str, start: int) -> tuple[str, int]:
    """Return the text between the bracket at `start` and its partner, and the place after the partner."""
    opening = text[start]
    depth = 0
    for place in range(start, len(text)):
        if text[place] == opening:
            depth += 1
        elif text[place] == _CLOSING[opening]:
            depth -= 1
        if not depth:
            return text[start + 1 : place], place + 1
    raise PostfixError(f"has a `{opening}` that is not closed")


def _parse_level(text: str) -> tuple[int, ...]:
    """Parse a number or a compatibility level such as `3.6` into three numbers, of which missing ones are 0."""
    if not re.fullmatch(r"[0-9]{1,18}(\.[0-9]{1,9}){0,2}", text.strip()):
        raise PostfixError("compares something that is neither a number nor a compatibility level")
    return (*map(int, text.split(".")), 0, 0)[:3]
