"""Parses the values of a configuration, such as names, networks and addresses, and describes their mistakes."""
