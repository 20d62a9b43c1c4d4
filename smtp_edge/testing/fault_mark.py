"""Records whether mail has met a provider's fault, in files that the nodes, the stand-in and the test all see."""

from __future__ import annotations

import contextlib
from dataclasses import dataclass
from pathlib import Path


@dataclass(frozen=True, slots=True)
class FaultMark:
    """The record of one provider. Its files lie beside `faults_file`."""

    faults_file: Path

    @property
    def is_unmet(self) -> bool:
        """True if the provider has a fault that has not affected any mail yet."""
        return self._name("unmet").exists()

    @property
    def stops_sessions(self) -> bool:
        """True if that fault strikes so early that only a node can tell a message from a probe or a canary."""
        return self._name("early").exists()

    @property
    def was_ever_met(self) -> bool:
        """True if any fault of the provider has affected mail."""
        return self._name("met").exists()

    def record_fault(self, *, stops_sessions: bool) -> None:
        """Record that the provider has a new fault."""
        self.record_recovery()
        if stops_sessions:
            self._name("early").touch()
        self._name("unmet").touch()

    def record_met(self) -> None:
        """Record that the fault has affected a message."""
        with contextlib.suppress(FileNotFoundError):  # an earlier message has met it
            self._name("unmet").replace(self._name("met"))

    def record_recovery(self) -> None:
        """Record that the provider has no fault."""
        self._name("unmet").unlink(missing_ok=True)
        self._name("early").unlink(missing_ok=True)

    def _name(self, suffix: str) -> Path:
        return self.faults_file.with_suffix(f".{suffix}")
