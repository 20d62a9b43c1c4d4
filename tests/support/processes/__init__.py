"""Runs nodes, commands and other programs as real processes."""
