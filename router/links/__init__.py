"""Measures this node's links to next hops, and decides how many messages each may carry at once.

One link is a `measured_link`. It feeds the detectors of `router.health`, and has these further parts:

    congestion_window   how many transactions may run at once
    estimators          availability, capacity, speed, latency and delay
    line                its bandwidth, and how many bytes may be on their way

All links of a node are its `adjacency`, which has these parts:

    lines               the running uploads, and the links that are known to be narrow
    probes              which links are tested, and when
    exit_reports        what other nodes report about the same exits
    scores              what the attempts of all nodes say about each smart host
    fault_list          what the detectors hold against each link, in the `fault_words` for operators
    advertisement       what this node tells the others about its links
    cluster_limits      the links' rates and quotas, which the nodes share; `endings` reads the replies for it
    withdrawals         the hosts that only other nodes reach, of whose limits this node takes no part
    warm_start          how many connections a smart host took during the last backlog
"""
