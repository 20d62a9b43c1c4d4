"""Stops runaway senders: limits that count over the whole cluster, and the operator's `smtpmesh sender stop`.

    gate        decides about each message that arrives
    ledger      what each sender has sent, and how much more this node may take without asking the others
    journal     keeps the ledger on disk
    stops       reads the operator's stops from the book of orders
    removals    recognises the mail that a `sender remove` has missed
    pushed      selects the stops and removals that go straight to the other nodes
    held_mail   holds, releases and counts the mail in the queue
    exchange    shares the ledger with the other nodes
    control     connects these parts, for the node and the admin service

The manual is `docs/senders.md`.
"""
