"""The built-in sinks.

They use the same API as third-party sinks, `smtp_edge.sinks.api`, and not the node's internals.
"""
