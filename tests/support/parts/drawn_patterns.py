"""Draws `regexp:` and `pcre:` tables with every construct that engines read differently, and keys that they match."""

import contextlib
import random

from smtp_edge.base.tables.regexp import RegexpRules

KEY_PIECES = (*"aaabbABk1 .-@#_{}]\\\t\n\n\r\vàÀÿ", "\udce0", "\udcc0", "\udc85", "\udca0", "ab", "aa")
"""A surrogate stands for a byte that is not UTF-8."""
_CHARACTERS = (
    *"aaabbABk1 .-@#_}]àÀÿ", r"\.", r"\w", r"\W", r"\s", r"\S", r"\d", r"\ ", r"\#", r"\{", "[ab]", "[^a]", "[^A-Z]",
    "[]a]", "[^]a]", "[a-]", "[Z-a]", "[à]", "[^à]", "[^ -~]", r"[\.]", "[[a]", "[ #]", "[[:upper:]]", "[^[:lower:]]",
    "[[:space:]]", "[^[:print:]]", "[^[:alpha:]1]",
)  # fmt: skip
_ATOMS = {
    "regexp": (*_CHARACTERS, r"\1", r"\<", r"\>", r"\`", r"\'", "[[.a.]]", "[[=a=]]", "+", "?"),
    "pcre": (
        *_CHARACTERS, r"\1", r"\g1", r"\A", r"\z", r"\Z", r"\n", r"\r", r"\t", r"\v", r"\h", r"\H", r"\N", r"\R", r"\D",
        r"\xe0", r"\xC0", r"\x{41}", r"\101", r"\012", r"\cJ", r"\Qa.\E", r"\K", r"\G", r"\pL", r"[\s\S]", r"[^\s]",
        r"[^\W1]", r"[\x80-\xff]", r"[^\xc0]", r"[\200-\377]", r"[\]a]", r"[\b]", "[[:^upper:]]", "[[:Alpha:]]", "(?i)",
        "(?-i)", "(?m)", "(?-s)", "(?x)", "(?#a)", "(*FAIL)", "{", "{,2}", "{e}",
    ),
}  # fmt: skip
_GROUPS = {
    "regexp": ("(",),
    "pcre": ("(", "(", "(?:", "(?=", "(?!", "(?<=", "(?<!", "(?>", "(?i:", "(?-i:", "(?x:", "(?|", "(?<n>", "(?(1)"),
}
_UNREPEATED = ("^", "$", "^", "$", r"\b", r"\B", ".*", ".+", ".{0,2}", "|")
_REPEATS = ("*", "+", "?", "{2}", "{0}", "{0,2}", "{1,}", "{01,2}", "*?", "+?", "??", "*+", "?+", "{2}?", " *")
_FLAGS = {"regexp": "imx", "pcre": "imsxAEU"}


def draw_table(rng: random.Random, dialect: str, rules_count: int) -> str:
    """Return a valid table, in which the value of each rule has its number."""
    lines = []
    depth = 0
    for number in range(rules_count):
        dice = rng.random()
        if dice < 0.2:
            lines.append("if " + _draw_rule(rng, dialect, rng.choice(("", "", "!")), ("",)))
            depth += 1
        elif dice < 0.5 and depth:
            lines.append("endif")
            depth -= 1
        negation = "!" if depth and rng.random() < 0.1 else ""
        lines.append(_draw_rule(rng, dialect, negation, (f"r{number}", f"r{number}<$1>")))
    return "\n".join([*lines, *["endif"] * depth, ""])


def draw_keys(rng: random.Random, count: int) -> list[str]:
    return ["".join(rng.choices(KEY_PIECES, k=rng.randrange(7))) for _ in range(count)]


def _draw_rule(rng: random.Random, dialect: str, negation: str, values: tuple[str, ...]) -> str:
    while True:
        flags = "".join(flag for flag in _FLAGS[dialect] if rng.random() < 0.2)
        second = f"!/{_draw_pattern(rng, dialect, 0)}/" if dialect == "regexp" and rng.random() < 0.1 else ""
        rule = f"{negation}/{_draw_pattern(rng, dialect, 2)}/{flags}{second} {rng.choice(values)}"
        with contextlib.suppress(ValueError):
            RegexpRules(rule, dialect)
            return rule


def _draw_pattern(rng: random.Random, dialect: str, depth: int) -> str:
    pattern = ""
    for _ in range(rng.randint(1, 4)):
        dice = rng.random()
        if dice < 0.15:
            pattern += rng.choice(_UNREPEATED)
            continue
        if dice < 0.35 and depth:
            branches = [_draw_pattern(rng, dialect, depth - 1) for _ in range(rng.randint(1, 2))]
            pattern += f"{rng.choice(_GROUPS[dialect])}{'|'.join(branches)})"
        else:
            pattern += rng.choice(_ATOMS[dialect] if dice < 0.7 else "ab")
        if rng.random() < 0.25:
            pattern += rng.choice(_REPEATS)
    return pattern
