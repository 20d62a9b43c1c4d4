"""Decides what follows when an exit refuses a message. Nothing in this package does I/O.

table         what happens to the refused message
runs          what an exit's other refusals and acceptances show, and when they suspend it
doubt         how often the messages of such a run are repeated
blocks        exits that accept the mail of a domain, and cannot deliver it
suspensions   the suspended exits of a node, their tests, and the gossip about them

`docs/refusals.md` describes the behaviour for operators.
"""
