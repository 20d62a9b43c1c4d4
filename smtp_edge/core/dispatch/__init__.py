"""Delivers mail: from a received message to the result of each attempt.

The way of a message:

acceptor            takes a received message, and answers 250 when it is stored or the next hop has it
dispatcher          the interface of the parts below
scheduler           chooses a next hop for each waiting delivery, as late as possible
attempts            sends it, and keeps count of the slots of each hop
outcome             acts on the result: another hop, or a settlement
settlement          plans the new state of the delivery, and bounces
commit              writes that state to the store
faults              retries and then holds a delivery for which our own code raises

Their parts:

context             what they all share, including the current configuration
turns               the order in which the queues in memory get free connections
route_selectors     the routes that a message selects by its listener or header
class_queues        the deliveries in memory, by class
next_hop            the question to route sinks, and the choice among the hops that they name
retry_lanes         keeps retries from delaying other mail
fetch               loads due mail from disk
tasks               the tasks that a stop awaits or cancels
routing_shell       connects the routing engine with mail, gossip and time

Other work:

sink_delivery       final delivery by a sink
expansion           replaces recipients by others (aliases, lists)
running_expansions  runs a few expansions at a time
originator          messages that begin on this node
reclassify          gives stored mail new classes when the routes have changed
drain               hands deferred mail to peers while the node drains
"""
