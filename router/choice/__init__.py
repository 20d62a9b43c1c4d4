"""Chooses the next hop of a single message. Begin with `next_hop`, which has the steps in their order.

What the choice is made from:

    class_views, view_builder   one `class_view` for each class: its links, grouped into a `tier` for each cost
    peer_network                the links to other nodes, and the paths through them
    backlog, traffic            how much mail of each class waits and moves, here and at the other nodes
    case                        one message, with what is known about it so far
    gate, bars                  whether the message may use a hop now, whoever chooses it
    detectors                   what the gate has against this message in particular
    ways                        the ways out that the message has, here and through other nodes

The parts of the choice:

    exits                       which of this node's exits is next in turn, within its `inflight_limit`
    peers                       which other node leads to an exit, within the `credit` that it has granted
    overflow                    when mail stops waiting for a tier, and uses a more expensive one
    standby                     which links rest, because other members use their hosts
    shares                      how much mail is owed to hosts with a promised share
    competition                 which exits a class leaves to other classes
    named_hops                  which hop a message takes of those that a sink or a table has named
    direct                      what is special about MX hosts
    silence                     whether a message leaves a session in which its hop is silent
    obstacles                   why a message waits
"""
