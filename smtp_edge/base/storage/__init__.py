"""Spool files for large mail data, and the errors of disks and stores."""
