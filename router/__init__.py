"""Chooses the next hop of each message, and explains the choice. `docs/routing-internals.md` has a worked example.

A message comes here from the routing sink, `MeshRouter` in `smtp_edge.sinks.engine.mesh_router`, which calls
`RoutingEngine.pick`. `choice.next_hop` has the steps of the choice, and `choice.views.gate` says which hops may be
used. `MeasuredLink.weight` turns availability and reliability into the length of a link, and `planning.paths` searches
the shortest paths with networkx.

The result of the attempt comes back through `RoutingEngine.record`, which updates those measurements.
`links.advertisement` describes them for gossip, and at each other node `planning.topology` puts them into the graph.

Nothing in this package does I/O, reads a clock or logs: `now` (monotonic seconds) and `rng` are arguments. Read it in
this order:

    decision, waiting   the values that go in and come out
    terms               what the operator has set for an exit, such as its cost, share and tags
    engine              `RoutingEngine`, the only entry
    choice              the choice of a next hop for one message
    links               this node's links to its next hops: their measurements and slots
    health              the detectors, which find the hops that take no mail
    planning            the cluster as a networkx graph, and the paths and flows in it
    policy, patterns    the routes, which sort recipients into classes and restrict their exits
    class_ids, hop_ids  the ids of those classes and of next hops, and their names for people
    reading, refusals   what an exit's negative reply is about, and what follows from it
    limits              the rates, quotas and connections that next hops allow
    sites, domains      direct delivery: the MX hosts that domains share, and which domains are remembered
    explain             explanations, forecasts and the graph for operators
"""
