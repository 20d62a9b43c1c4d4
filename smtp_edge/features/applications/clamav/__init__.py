"""The `clamav` sink, which scans mail for viruses."""

from smtp_edge.features.applications.clamav.sink import ClamAV

__all__ = ["ClamAV"]
