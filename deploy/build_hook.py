"""Hatchling's build hook: it writes the version into wheels and source distributions, where the program reads it."""

import tempfile
from pathlib import Path

from hatchling.builders.hooks.plugin.interface import BuildHookInterface


class VersionHook(BuildHookInterface):
    """Adds `smtp_edge/VERSION` to a build without changing the source tree."""

    def initialize(self, version, build_data):
        """Add the file, unless the installation is editable and therefore runs the checkout."""
        self.folder = tempfile.TemporaryDirectory()
        if version != "editable":
            file = Path(self.folder.name, "VERSION")
            file.write_text(f"{self.metadata.version}\n")
            build_data["force_include"][str(file)] = "smtp_edge/VERSION"

    def finalize(self, _version, _build_data, _artifact_path):
        """Remove the temporary file."""
        self.folder.cleanup()
