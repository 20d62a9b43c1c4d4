"""Logs, counters, the list of current problems, and the detection of overload."""
