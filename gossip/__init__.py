"""The gossip protocol, by which nodes share what they measure.

Every node holds a link-state database. Only the origin of a record issues, numbers and signs it. Records spread over
one stream for each pair of neighbours, and the nodes detect lost sessions. `gossip.protocol.machine` is the protocol as
a state machine without I/O, and `gossip.transport.service` runs it on grpc.aio. Nothing here depends on SMTP or
routing. `docs/routing-internals.md` describes the protocol.
"""
