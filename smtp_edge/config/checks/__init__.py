"""Checks a configuration across its keys and sections. `configuration` runs the checks of all subjects."""
