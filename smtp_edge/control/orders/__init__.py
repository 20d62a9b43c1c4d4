"""Makes an operator's orders hold at every node, also at one that was away or joins later.

    standing   what the facts about drains and pins mean for one node
    book       all orders that a node knows, and their journal
    sharing    carries them to the other nodes
    table      keeps the orders of each node in a shared database

`smtp_edge.control.overrides` applies drains and pins, and `smtp_edge.features.senders` applies stops and removals. A
new kind of order needs a key, a body, and a listener of the book. The manual is `docs/operations.md`.
"""
