"""What all parts of a node use: logs, counters, timeouts, background tasks, and the measurement of overload."""
