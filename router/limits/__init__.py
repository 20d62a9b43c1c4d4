"""Keeps mail within the limits of next hops: rates, quotas and connections, whether configured or learned.

    limit      the notation of one limit, such as `14/second`
    pace       enforces a limit of a minute or less by even gaps between messages
    quota      enforces a longer limit by counting what all nodes have sent
    learned    finds a host's rate and connection limits from its refusals
    scope      finds whether a learned rate is for the whole account or for each node's address
    limiter    combines these for one next hop

    limit_reports  what other members report about the limits that they share
    presence       how much of a limit may be used while members are absent
    direct_users   which members connect to an account, if its limits are too small for all
    sole_user      which one of them sends for all, while a small rate holds mail back

`router.links.cluster_limits` connects the limiters with the links of a node and with gossip. Nothing in this package
does I/O. `docs/limits.md` describes the behaviour for operators.
"""
