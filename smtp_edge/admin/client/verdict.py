"""Defines the verdict on an operator's change, which the commands print and the console shows."""

import enum
from dataclasses import dataclass


class Extent(enum.StrEnum):
    """How much of a change has been carried out."""

    DONE = "done"
    PARTLY_DONE = "partly done"
    NOT_DONE = "not done"


class Remedy(enum.Enum):
    """What is needed to complete a change. It decides the exit code of a command."""

    NOTHING = enum.auto()
    """The change is complete, or the nodes complete it by themselves."""
    REPEAT = enum.auto()
    """The same change may succeed in a moment."""
    OPERATOR = enum.auto()
    """Somebody has to remove the cause first."""


@dataclass(frozen=True, slots=True)
class Verdict:
    """What a change has done, or in a dry run what it would do."""

    extent: Extent
    summary: str
    """A phrase such as `3 deliveries removed`."""
    notes: tuple[str, ...] = ()
    """A phrase for each thing that the change has left alone."""
    remedy: Remedy = Remedy.NOTHING

    @property
    def heading(self) -> str:
        """The summary, after a warning unless all was done."""
        return self.summary if self.extent is Extent.DONE else f"{self.extent.capitalize()}: {self.summary}"
