"""Operators' commands that change a running node, and the state of its limits. See also `health` and `recovery`."""
