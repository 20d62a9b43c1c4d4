"""The structure that `cidr:`, `regexp:` and `pcre:` tables share: rules in order, within nested `if` and `endif`."""

import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from smtp_edge.config.files.tables import Skip, split_postfix_lines

NESTING_MAX = 1000
"""Most `if` blocks within each other."""
_KEYWORD = re.compile(r"(if|endif)(?![a-z0-9])\s*", re.IGNORECASE)


class InvalidPattern(ValueError):
    """Raised for a regular expression that cannot be compiled here. Postfix may accept it, so it is never skipped."""


@dataclass(slots=True)
class Rule[P]:
    """A line of a table with a pattern and a value, or an `if` with a pattern alone."""

    pattern: P
    end: int | None = None
    """For an `if`, the position of the first rule after its `endif`. None for any other rule."""


def parse_rules[P](text: str, parse: Callable[[str, bool], P], skip: Skip) -> list[Rule[P]]:
    """Parse the rules of a table. As in Postfix, an `if` without `endif` lasts to the end. Raises TableError.

    `parse` gets the text of a rule, and True if it follows `if`. It raises ValueError for a mistake. A wrong
    `if` or `endif` is never passed to `skip`, because rules that are meant for some keys would then apply to all.
    """
    rules: list[Rule[P]] = []
    open_blocks: list[Rule[P]] = []
    for line in split_postfix_lines(text, skip):
        keyword = _KEYWORD.match(line.text)
        try:
            if keyword is None:
                rules.append(Rule(parse(line.text, False)))
            elif keyword[1].lower() == "if":
                if len(open_blocks) == NESTING_MAX:
                    raise ValueError(f"more than {NESTING_MAX} `if` are without their endif")
                rules.append(Rule(parse(line.text[keyword.end() :], True), end=0))
                open_blocks.append(rules[-1])
            elif open_blocks:
                open_blocks.pop().end = len(rules)
            else:
                raise ValueError("endif without if")
        except ValueError as error:
            if keyword or isinstance(error, InvalidPattern):
                raise line.refuse(str(error)) from None
            skip(line.refuse(str(error)))
    for rule in open_blocks:
        rule.end = len(rules)
    return rules


def find_conditions[P](rules: Sequence[Rule[P]]) -> dict[int, tuple[int, ...]]:
    """Return, by the position of each rule with a value, the positions of the `if` around it, the outermost first."""
    conditions = {}
    around: tuple[int, ...] = ()
    for position, rule in enumerate(rules):
        while around and rules[around[-1]].end == position:
            around = around[:-1]
        if rule.end is None:
            conditions[position] = around
        else:
            around = (*around, position)
    return conditions


def apply_rules[P](rules: Sequence[Rule[P]], match: Callable[[P], str | None]) -> str | None:
    """Return the value of the first rule that matches, or None. `match` returns a pattern's value if it matches."""
    position = 0
    while position < len(rules):
        rule = rules[position]
        value = match(rule.pattern)
        if rule.end is None and value is not None:
            return value
        position = rule.end if rule.end is not None and value is None else position + 1
    return None


def split_negation(text: str) -> tuple[bool, str]:
    """Return whether a pattern is negated by an odd number of `!`, and the text after them."""
    rest = text.lstrip("! \t")
    return text[: len(text) - len(rest)].count("!") % 2 == 1, rest
