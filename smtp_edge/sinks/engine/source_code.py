"""Notices that the code of a sink on disk is no longer the code that this process runs.

Python imports a module once, and a module that is imported again leaves its old classes in use elsewhere. So new code
of a sink takes effect at a restart, and a reload says which sinks wait for one.
"""

from __future__ import annotations

import hashlib
import sys
from collections.abc import Sequence
from pathlib import Path

from smtp_edge.config.settings import SinkSettings, sink_names
from smtp_edge.sinks.engine.bindings import BUILT_IN, find_class


class SinkSources:
    """Digests of the source files of sinks, taken when this process first saw each. Blocking: for a thread."""

    def __init__(self) -> None:
        self._digests: dict[str, str] = {}

    def find_changed(self, sections: Sequence[SinkSettings]) -> tuple[str, ...]:
        """Settings whose sink has other code on disk, as `sink[greeting] (code)`. SinkError."""
        changed = []
        for section, name in zip(sections, sink_names(sections), strict=True):
            if section.use not in BUILT_IN:
                digest = _digest_source(find_class(section.use).__module__)
                if self._digests.setdefault(section.use, digest) != digest:
                    changed.append(f"sink[{name}] (code)")
        return tuple(changed)


def _digest_source(module_name: str) -> str:
    """The hash of a module's file, and of all loaded modules in the same package."""
    package = module_name.partition(".")[0]
    found = hashlib.sha256()
    for name, module in sorted(sys.modules.items()):
        path = getattr(module, "__file__", None)
        if path is not None and (name == package or name.startswith(f"{package}.")):
            try:
                found.update(Path(path).read_bytes())
            except OSError:
                found.update(b"missing")
    return found.hexdigest()
