"""Detects next hops that take no mail or only some, and says when each is tested again.

A *hop* is a peer or an *exit*: a smart host, or the MX hosts of a domain. A *link* is this node's state for one hop. A
*class* is the mail of one route, or of one domain in direct delivery. A hop is checked by a *probe*, which is a session
without mail, or by a *test*, which is a real message.

    detector           finds that                                  is checked by   and is cleared by
    breaker            sessions fail                               a probe         several successes
    stall              no reply arrives for a moment               a probe         any reply
    hangs              mail stays unanswered                       a test          a timely reply
    silent_domains     the same, for the mail of one domain        a test          any reply
    deferrals          all mail is deferred                        its retries     an acceptance
    suspensions        a route, a sender or a domain is refused    a test          an acceptance
    deferred_senders   MX hosts defer most mail of a sender        a test          acceptances
    blocks             mail is accepted, and bounces later         a test          the lack of such reports
    reliability        a host delays or duplicates some mail       some mail       fewer such failures

`suspensions` builds on these modules:

    streaks            counts an exit's consecutive refusals, and decides when they suspend it
    unconfirmed        holds back bounces that an exit may have caused while it refused all mail
    refusal_burst      holds back bounces that an account's undeclared quota may have caused
    refusal_bursts     shares those counts between the nodes
    peer_refusals      caches the refusals that peers report with their transfers

`quiet_times` interrupts the breaker's probes. `live_peers` selects the nodes whose reports count. `deliverability`
stores the results of canaries and blocklist reports. No detector knows a link: `router.links` passes the results of
attempts to them.

A detector has two readers. `router.choice.detectors` turns its state into an `Exclusion`, which keeps one message from
the hop. `router.links.fault_list` turns it into a `Fault` for operators, whose status `evidence` tracks. So a new
detector needs its module here, a call from `MeasuredLink`, a reason in `router.choice.views.gate`, and a `FaultKind`.
"""
