"""Runs nodes as real processes: one in `process`, and several workers under `supervisor`."""
