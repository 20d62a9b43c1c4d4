"""`regexp:` and `pcre:` tables, whose rules are regular expressions (regexp_table(5), pcre_table(5)).

A `PatternFilter` names the few rules that may match a key. The `regex` library then tries these in order.

Strangers choose the keys, and some patterns need years for some keys. A look-up therefore runs on the event loop only
for `QUICK_S`. It then starts again in a thread for `MEDIUM_S`, and at last in another thread, where it fails after
`SLOW_S`. A long header or a large table thus does not wait for the whole time of a pattern that runs away. As in
Postfix, patterns are matched against bytes, so only ASCII letters have a case.
"""

import asyncio
import contextlib
import re
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from itertools import chain
from typing import Any

import regex

from router.patterns import RuleIndex
from smtp_edge.base.tables.dialects import translate_pcre, translate_posix
from smtp_edge.base.tables.pattern_filter import PatternFilter, widen
from smtp_edge.base.tables.rules import InvalidPattern, find_conditions, parse_rules, split_negation
from smtp_edge.base.tables.table import LookupFailed
from smtp_edge.base.tables.text import TextTable
from smtp_edge.config.files.tables import Skip, skip_nothing
from smtp_edge.config.values.table_names import TableName

QUICK_S = 0.005
"""The processor time that a look-up may use on the event loop, where all other mail waits for it."""
MEDIUM_S = 0.1
"""The processor time that a look-up may use in the first thread."""
SLOW_S = 2.0
"""The processor time that a look-up may use in the second thread. After that, the look-up fails."""
QUICK_KEY_CHARACTERS_MAX = 4096
"""A longer key goes to a thread at once. The library looks at the clock the less often, the longer the key is."""
RULE_CHARACTERS_MAX = 250_000
"""The longest rule. It takes seconds to compile."""
_FLAGS = {"regexp": ("imx", "ix"), "pcre": ("imsxAEUX", "is")}
"""For each type, its flags, and those that are on unless a rule names them."""
_DELIMITED = re.compile(r"([^\sA-Za-z0-9])((?:\\.|(?!\1)[^\\])*)\1([^\s!]*)")
_CAPTURE = re.compile(r"\$(?:\$|\{([^}]*)\}|\(([^)]*)\)|(\w*))", re.ASCII)


@dataclass(frozen=True, slots=True)
class _Expression:
    compiled: Any
    negated: bool
    verbose: bool
    """True if a flag of the rule allows blanks and comments in the pattern."""
    longest: Any = None
    """For POSIX, a slower form that prefers the longest match to the first. This matters only for captures."""


@dataclass(frozen=True, slots=True)
class _Pattern:
    expressions: tuple[_Expression, ...]
    """One expression, or the two of the old form `/this/!/but not that/`."""
    value: str

    def widen(self) -> list[list[str]]:
        """Return lists of patterns for a `PatternFilter`. Any key that this pattern matches has one of each list."""
        first = self.expressions[0]
        if first.negated:
            return []
        return widen(first.compiled.pattern.decode("latin-1"), verbose=first.verbose)


class RegexpRules:
    """The rules of a table whose type is `dialect`. Raises TableError."""

    has_names = True

    def __init__(self, text: str, dialect: str, skip: Skip = skip_nothing) -> None:
        self._rules = parse_rules(text, partial(_parse_pattern, dialect), skip)
        self._conditions = find_conditions(self._rules)
        parts = [rule.pattern.widen() for rule in self._rules]
        patterns = sorted({pattern for part in chain.from_iterable(parts) for pattern in part})
        numbers = {pattern: number for number, pattern in enumerate(patterns)}
        self._filter = PatternFilter(patterns)
        needs = {
            position: [
                frozenset(numbers[pattern] for pattern in part)
                for each in (position, *conditions[-1:])
                for part in parts[each]
            ]
            for position, conditions in self._conditions.items()
        }
        self._index = RuleIndex(needs)
        """Selects the rules for which the filter has found all parts of the own pattern and of the nearest `if`."""
        self._needs_count_max = max(map(len, needs.values()), default=0)

    def list_values(self) -> list[str]:
        """Return the values of all rules, with their captures not filled in."""
        return [rule.pattern.value for rule in self._rules if rule.end is None]

    def get(self, key: str) -> str | None:
        """Return the value of the first rule that matches, or None. Raises TimeoutError."""
        return self.get_each([key], SLOW_S)[0]

    def get_each(self, keys: Sequence[str], limit_s: float) -> list[str | None]:
        """Return the value of each key. Raises TimeoutError after `limit_s` of processor time."""
        deadline = time.thread_time() + limit_s
        return [self._look_up(key.encode("utf-8", "surrogateescape"), deadline) for key in keys]

    def _look_up(self, key: bytes, deadline: float) -> str | None:
        found: set[int] = set()
        for numbers in self._filter.scan(key):
            found.update(numbers)
            if time.thread_time() > deadline:
                raise TimeoutError
        values: dict[int, str | None] = {}  # an `if` is tried once for all its rules
        for candidate in self._index.select([found] * self._needs_count_max):
            for position in (*self._conditions[candidate], candidate):
                if position not in values:
                    values[position] = _match(key, deadline, self._rules[position].pattern)
                if values[position] is None:
                    break
            else:
                return values[candidate]
        return None


class RegexpTable(TextTable[RegexpRules]):
    """A `regexp:` or `pcre:` table. Raises ValueError or OSError."""

    def __init__(self, name: TableName) -> None:
        super().__init__(name, RegexpRules, takes_partial_keys=False)
        self._medium = ThreadPoolExecutor(1, "table")
        self._slow = ThreadPoolExecutor(1, "slow-table")

    async def lookup(self, key: str) -> str | None:
        return (await self.lookup_each([key]))[0]

    async def lookup_each(self, keys: Sequence[str]) -> list[str | None]:
        rules = await self.current()
        try:
            if all(len(key) <= QUICK_KEY_CHARACTERS_MAX for key in keys):
                with contextlib.suppress(TimeoutError):
                    return rules.get_each(keys, QUICK_S)
            with contextlib.suppress(TimeoutError):
                return await asyncio.wrap_future(self._medium.submit(rules.get_each, keys, MEDIUM_S))
            return await asyncio.wrap_future(self._slow.submit(rules.get_each, keys, SLOW_S))
        except TimeoutError, MemoryError:
            raise LookupFailed(f"the patterns need more than {SLOW_S:g} s, or too much memory") from None


def _match(key: bytes, deadline: float, pattern: _Pattern) -> str | None:
    """Return the value of a rule with its captures filled in, or None if it does not match. Raises TimeoutError."""
    first, *others = pattern.expressions
    match = _search(first.compiled, key, deadline)
    if bool(match) == first.negated:
        return None
    if any(bool(_search(other.compiled, key, deadline)) == other.negated for other in others):
        return None
    if first.longest is not None and match.end() < len(key):
        match = _search(first.longest, key, deadline)

    def fill(capture: re.Match[str]) -> str:
        text: bytes = b"$" if capture.lastindex is None else match[int(capture[capture.lastindex])] or b""
        return text.decode("utf-8", "surrogateescape")

    return _CAPTURE.sub(fill, pattern.value)


def _search(compiled: Any, key: bytes, deadline: float) -> Any:
    """Search a key, and let other threads run meanwhile if that takes long. Raises TimeoutError.

    Short searches keep the interpreter's lock, because getting it back from a busy event loop takes milliseconds.
    """
    left_s = deadline - time.thread_time()
    if left_s <= 0:
        raise TimeoutError
    if len(key) <= QUICK_KEY_CHARACTERS_MAX:
        try:
            return compiled.search(key, concurrent=False, timeout=min(left_s, QUICK_S))
        except TimeoutError:
            if left_s <= QUICK_S:
                raise
    return compiled.search(key, concurrent=True, timeout=left_s)


def _parse_pattern(dialect: str, text: str, is_condition: bool) -> _Pattern:
    """Parse a rule, or with `is_condition` the text after `if`, and check the `$1` in its value. Raises ValueError."""
    first, rest = _parse_expression(dialect, text)
    expressions = [first]
    if dialect == "regexp" and rest.startswith("!"):
        second, rest = _parse_expression(dialect, rest)
        expressions.append(second)
    value = "" if is_condition else rest.strip()  # Postfix ignores text after the pattern of an `if`
    for capture in _CAPTURE.finditer(value):
        if capture.lastindex is not None:
            number = capture[capture.lastindex]
            if first.negated or not number.isdecimal() or not 1 <= int(number) <= first.compiled.groups:
                raise ValueError(f"{capture[0]} is not a group of the pattern; write ${{1}} before text, and $$ for $")
    return _Pattern(tuple(expressions), value)


def _parse_expression(dialect: str, text: str) -> tuple[_Expression, str]:
    """Parse the `!/pattern/flags` at the start of a text, and return it with the rest. Raises ValueError."""
    negated, text = split_negation(text)
    if len(text) > RULE_CHARACTERS_MAX:
        raise InvalidPattern(f"the rule is longer than {RULE_CHARACTERS_MAX} characters")
    parts = _DELIMITED.match(text)
    if parts is None:
        raise ValueError("expected a pattern between delimiters and a value, such as: /^root@/ OK")
    _, pattern, flags = parts.groups()
    known, default = _FLAGS[dialect]
    if unknown := flags.strip(known):
        raise ValueError(f"{unknown[0]!r} is not a flag of a {dialect}: table; the flags are {known}")
    on = {flag for flag in known if (default + flags).count(flag) % 2}  # each mention toggles a flag
    written = pattern.encode().decode("latin-1")
    rest = text[parts.end() :]
    captures = dialect == "regexp" and not negated and "$" in rest
    try:
        compiled, longest = _compile(dialect, written, on, captures=captures)
    except ValueError as error:
        raise InvalidPattern(str(error)) from None
    return _Expression(compiled, negated, dialect == "pcre" and "x" in on, longest), rest


def _compile(dialect: str, written: str, on: set[str], *, captures: bool) -> tuple[Any, Any]:
    """Compile a pattern with the flags `on`, and with `captures` its POSIX form too. Raises ValueError."""
    if dialect == "regexp":
        source = translate_posix(written, extended="x" in on, multiline="m" in on)
        options = "si" if "i" in on else "s"
    else:
        source = translate_pcre(written, ungreedy="U" in on, dollar_at_end_only="E" in on and "m" not in on)
        options = "".join(on.intersection("imsx"))
        if "A" in on:
            source = rf"\A(?:{source}" + ("\n)" if "x" in on else ")")  # the line end closes a comment
    flags = sum(getattr(regex, option.upper()) for option in options)
    try:
        compiled = regex.compile(source.encode("latin-1"), flags)
        longest = regex.compile(source.encode("latin-1"), flags | regex.POSIX) if captures else None
    except (regex.error, RecursionError, OverflowError) as error:
        raise ValueError(f"the pattern is not valid: {getattr(error, 'msg', error)}") from None
    return compiled, longest
