"""Translates the configuration of Postfix into a node.toml, for `smtpmesh import postfix`.

`reading` finds out what Postfix does, and `topics` has the translation of each part of that. `translate.py` joins the
two without any I/O of its own, and `node_folder.py` writes the result. A running node never imports this package.
"""
