"""Builds the responses of admin calls from the state of a node."""
