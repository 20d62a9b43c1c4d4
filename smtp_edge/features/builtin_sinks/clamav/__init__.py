"""The `clamav` sink, which scans mail for viruses."""

from smtp_edge.features.builtin_sinks.clamav.sink import ClamAV

__all__ = ["ClamAV"]
