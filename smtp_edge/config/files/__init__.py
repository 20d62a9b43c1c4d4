"""Reads and writes the files of a configuration: TOML, tables, variables, and the files that they name."""
