"""Answers the admin calls of a node, and serves its metrics.

`client` and `wording` are the side of the callers. They never import a node, so that commands and tools can use them.
"""
