"""Look-ups in generated tables give the same values as Postfix's `postmap -q`."""

import os
import random
import subprocess
from collections.abc import Callable
from pathlib import Path

import pytest

from smtp_edge.sinks.api import Tables
from tests.waiting import LIMIT_S

pytestmark = [pytest.mark.slow, pytest.mark.peer("postmap")]
SEEDS = range(int(os.environ.get("POSTMAP_SEEDS", "15")))
Generated = tuple[list[str], list[str]]


def word(rng: random.Random, signs: str = "abAB1.@-", most: int = 6) -> str:
    return "".join(rng.choices(signs, k=rng.randint(1, most)))


def in_blocks(rng: random.Random, pattern: Callable[[], str], value: Callable[[str], str]) -> list[str]:
    lines, depth = [], 0
    for number in range(25):
        text, dice = ("!" if rng.random() < 0.08 else "") + pattern(), rng.random()
        if dice < 0.15 or (text[0] == "!" and not depth):
            lines, depth = [*lines, f"{rng.choice(('if', 'IF'))} {text}"], depth + 1
        elif dice < 0.4 and depth:
            lines, depth = [*lines, "endif"], depth - 1
        else:
            lines.append(text + rng.choice((" ", "\t", "\n  ", "\n# note\n\n\t")) + f"r{number} {value(text)}")
    return lines + ["endif"] * depth


def plain(rng: random.Random) -> Generated:
    keys = [rng.choice(("{}", "{}", '"{} x"@a', "{}#", "{},b", "ü{}")).format(word(rng, most=3)) for _ in range(300)]
    values = ("OK", "a, b  ", "x # no comment", "one \n  two", "a\n# note\n\tb", '"q"')
    return [key + rng.choice((" ", "\t ", "\n ")) + rng.choice(values) for key in keys[:150]], keys


def cidr(rng: random.Random) -> Generated:
    def network() -> str:
        a, b = rng.randrange(4), rng.randrange(4)
        return rng.choice((f"10.{a}.0.0/16", f"10.{a}.{b}.0/24", f"10.{a}.{b}.1", f"2001:db8:{a}::/48", f"[::{b}]/128"))

    forms = ("10.{}.{}.1", "10.{}.{}.9", "2001:DB8:{}::{}", "::{}", "10.{}", "host{}.example", "::ffff:10.{}.{}.1")
    keys = [rng.choice(forms).format(rng.randrange(5), rng.randrange(5)) for _ in range(300)]
    return in_blocks(rng, network, lambda _: "$1"), keys


def regexp(rng: random.Random) -> Generated:
    atoms = [*"abB1@.", r"\.", r"[\.]", "[^@]", "[a-b1]", "[[:alpha:]]", "[[:digit:]@]", "[]a-]", r"\w", r"\/"]

    def run() -> str:
        repeats = ("", "", "", "", "*", "+", "?", "{2}", "{1,2}", "+?")
        return "".join(rng.choice(atoms) + rng.choice(repeats) for _ in range(rng.randint(1, 2)))

    def pattern() -> str:
        if rng.random() < 0.1:
            return rf"/^\({word(rng, 'ab.+?', 2)}\)b\{{1,2\}}/x"
        start, group = rng.choice(("^", "^", "^", "", r"\<")), rng.choice((run(), f"{word(rng, 'ab', 2)}|{word(rng)}"))
        return f"/{start}({group}){run()}{rng.choice(('', '$', '$'))}/{rng.choice(('', '', 'i', 'm'))}"

    lines = in_blocks(rng, pattern, lambda text: "$$" if text[0] == "!" else rng.choice(("<$1>", "${1}x", "$(1)")))
    return lines, [word(rng, "aabbAB1.@-/\\") for _ in range(300)]


@pytest.mark.parametrize(("kind", "generate"), [("hash", plain), ("cidr", cidr), ("regexp", regexp)])
async def test_values_are_those_of_postmap(tmp_path: Path, kind: str, generate: Callable[..., Generated]) -> None:
    (tmp_path / "main.cf").write_text("compatibility_level = 3.6\n")
    os.utime(tmp_path / "main.cf", (0, 0))  # Postfix waits for a file that has just been written
    name, postmap, found_count = f"{kind}:{tmp_path}/table", ["postmap", "-c", str(tmp_path)], 0
    for seed in SEEDS:
        lines, keys = generate(random.Random(seed))
        (tmp_path / "table").write_text("\n".join(lines) + "\n")
        if kind == "hash":
            run([*postmap, name], "")
        expected = dict(line.split("\t", 1) for line in run([*postmap, "-q", "-", name], "\n".join(keys)).splitlines())
        values = await Tables(name).lookup_each(keys)
        assert {key: value for key, value in zip(keys, values, strict=True) if value} == expected, f"seed {seed}"
        found_count += len(expected)
    assert found_count > 20 * len(SEEDS)


def run(command: list[str], text: str) -> str:
    done = subprocess.run(command, input=f"{text}\n", capture_output=True, text=True, timeout=LIMIT_S, check=False)
    assert done.returncode in (0, 1), done.stderr  # 1: nothing was found
    assert "fatal" not in done.stderr
    return done.stdout
