"""The built-in sinks: plugins that filter, edit, sign or store mail.

They use the same API as third-party sinks, `smtp_edge.sinks.api`, and not the node's internals.
"""
