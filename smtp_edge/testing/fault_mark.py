"""Records whether mail has met a provider's fault, in files that the nodes, the stand-in and the test all see."""

import contextlib
from collections.abc import Iterable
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

    def stops_sessions(self, node: str) -> bool:
        """Return True if that fault hits a node so early that only the node can tell mail from a probe or a canary."""
        try:
            return node in self._name("early").read_text("utf-8").splitlines()
        except FileNotFoundError:
            return False

    @property
    def was_ever_met(self) -> bool:
        """True if any fault of the provider has affected mail."""
        return self._name("met").exists()

    def record_fault(self, stopped_nodes: Iterable[str]) -> None:
        """Record that the provider has a new fault, which stops the sessions of these nodes early."""
        self.record_recovery()
        self._name("early").write_text("\n".join(stopped_nodes), "utf-8")
        self._name("unmet").touch()

    def record_met(self) -> None:
        """Record that the fault has affected a message."""
        with contextlib.suppress(FileNotFoundError):  # an earlier message has met it
            self._name("unmet").replace(self._name("met"))

    def record_recovery(self) -> None:
        """Record that the provider has no fault."""
        self._name("unmet").unlink(missing_ok=True)
        self._name("early").unlink(missing_ok=True)

    def clear(self) -> None:
        """Forget the present fault and all earlier ones."""
        self.record_recovery()
        self._name("met").unlink(missing_ok=True)

    def _name(self, suffix: str) -> Path:
        return self.faults_file.with_suffix(f".{suffix}")
