"""Lets Hypothesis draw histories: long sequences of steps, each of which makes its choices with dice of its own.

CI can afford only a few examples, and the first examples of a `RuleBasedStateMachine` are short and leave out many of
its rules. These histories are long and mixed from the start. Hypothesis shrinks one by leaving out steps.
"""

import os
from collections.abc import Callable, Iterable
from random import Random
from typing import Any

from hypothesis import HealthCheck, Phase, given, settings
from hypothesis import strategies as st

FACTOR_VARIABLE = "SMTPMESH_MODEL_FACTOR"
FACTOR = int(os.environ.get(FACTOR_VARIABLE, "1"))
"""How many times as many histories as in CI are tried."""
SHRINK_VARIABLE = "SMTPMESH_MODEL_SHRINK"
"""A failure is shrunk only if this variable is set, because that takes minutes."""


class Dice(Random):
    """The source of the choices of one step."""

    def __repr__(self) -> str:
        return "Dice"

    def pick[T](self, *items: T) -> T:
        return self.choice(items)

    def chance(self, probability: float = 0.5) -> bool:
        return self.random() < probability

    def some[T](self, items: Iterable[T], probability: float = 0.5) -> list[T]:
        """Return each item with a probability, in random order."""
        chosen = [item for item in items if self.chance(probability)]
        self.shuffle(chosen)
        return chosen


def histories(count: int, steps: int) -> Callable[[Any], Any]:
    """Decorate a test, so that it gets `count` values of `history`: lists of up to `steps` dice."""
    drawn = st.binary(min_size=4 + steps, max_size=4 + steps).map(_cast_dice).filter(bool)
    phases = [Phase.generate, Phase.shrink] if os.environ.get(SHRINK_VARIABLE) else [Phase.generate]
    options = settings(
        max_examples=count * FACTOR,
        phases=phases,
        suppress_health_check=list(HealthCheck),
        report_multiple_bugs=False,
        database=None,
    )
    return lambda test: options(given(history=drawn)(test))


def _cast_dice(drawn: bytes) -> list[Dice]:
    """Read four bytes as a seed, and each further byte as a step, which a zero leaves out."""
    return [Dice(f"{drawn[:4].hex()} {number}") for number, byte in enumerate(drawn[4:]) if byte]
