"""The optional parts of a node, with one folder each.

A feature attaches to the core through hooks. The core never imports a feature, and features never import each other.
"""
