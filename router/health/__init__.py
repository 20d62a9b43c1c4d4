"""The detectors, which find out that a next hop takes no mail or only some, and say when it is tested again.

They are separate because their tests differ in price and in what they prove:

    detector           finds that                                   is tested by    and ended by
    breaker            sessions fail                                a probe         several successes
    stall              no reply arrives for a moment                a probe         any reply
    hangs              mail stays unanswered                        a message       a timely reply
    silent_domains     the mail for a domain stays unanswered       a message       any reply
    deferrals          all mail is deferred                         its retries     an acceptance
    suspensions        a route, a sender or a domain is refused     new mail        an acceptance
    deferred_senders   MX hosts defer most mail of a sender         a message       acceptances
    blocks             mail is accepted, and bounces later          a message       the lack of such reports
    reliability        a host doubles or hangs a part of its mail   some mail       less harm

`suspensions` judges the `streaks` of refusals, whose repeats `doubt` and `burst` pace. It keeps the `bursts` that nodes
share, and the `peer_refusals` of transfers. `live_peers` says which other nodes' reports count. No detector knows a
link: `router.links` feeds them. `deliverability` only keeps what canaries and providers' reports have shown.

A detector has two readers. `router.choice.detectors` turns its state into a `Exclusion`, which keeps one message from
the hop. `router.links.fault_list` turns it into one of the `faults`, which `evidence` weighs and operators are shown.
So a new detector needs its module here, a call from `MeasuredLink`, a reason in `router.choice.gate`, and a
`FaultKind`.
"""
