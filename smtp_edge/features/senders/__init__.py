"""Stops runaway senders: limits that count over the whole cluster, and the operator's `smtpmesh sender stop`.

    gate        decides about each message that arrives
    ledger      what each sender has sent, and how much more this node may take without asking the others
    journal     keeps the ledger on disk
    stops       the operator's orders, and their file
    removals    recognises the mail that a `sender remove` has missed
    held_mail   holds, releases and counts the mail in the queue
    exchange    shares the ledger and the stops with the other nodes
    control     connects these parts, for the node and the admin service

The manual is `docs/senders.md`.
"""
