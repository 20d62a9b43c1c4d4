"""Operators' commands that change a running node, its findings, and recovery after crashes and restores."""
