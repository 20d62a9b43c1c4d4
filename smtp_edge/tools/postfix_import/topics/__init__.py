"""Translates the parameters of Postfix into sections of node.toml, with one module for each topic."""
