"""Decides what happens to a message that an exit has refused. Nothing in this package does I/O.

An *exit* is a smart host, an LMTP server or a domain's MX hosts. A *refusal* is any 4yz or 5yz reply to a message.
`router.reading` classifies the reply: `Reading.about` says what it blames, and `Reading.stage` at which command it
came.

    treatment         the entry point: combines the table's answer with what other exits might say; begin here
    table             first-match rules that consider only the refusing exit
    objections        the refusals that apply to one smart host only, as they are stored with a message
    failover_budget   limits how much possible spam fails over to other providers

`router.health.suspensions` decides what follows for the exit. `docs/refusals.md` describes the behaviour for operators.
"""
