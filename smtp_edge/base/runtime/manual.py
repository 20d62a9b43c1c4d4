"""Finds the pages of the manual, which are installed with the program."""

from pathlib import Path

PACKAGE = Path(__file__).resolve().parents[2]


def find_manual(package: Path = PACKAGE) -> Path:
    """Return the manual's folder: `manual` inside an installed package, or else the root of the source checkout."""
    installed = package / "manual"
    return installed if installed.is_dir() else package.parent
