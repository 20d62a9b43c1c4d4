"""Generates the reference pages of the manual from the code.

`python3 deploy/run.py reference` writes the pages, and `tests/repository` fails if one is stale. Each module makes one
page, and its docstring says where the descriptions come from.
"""
