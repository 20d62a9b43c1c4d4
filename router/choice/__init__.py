"""Chooses the next hop of a single message. Begin with `next_hop`, which has the steps in their order.

These words are used throughout:

    exit        a next hop outside the cluster: a smart host, or the MX hosts of a domain
    peer        another node of the cluster; a *transfer* passes a message to it, and it then acts as a *relay*
    link        this node's measured connection to a hop; an *arc* is such a link as an edge of the cluster's graph
    class       the mail of one route, or of one domain in direct delivery
    tier        the exits of a class that have the same cost; a *backup* tier is used only while the others fail
    exclusion   a reason why a message may not use a hop now
    last exit   the only exit that a message has left; most exclusions on suspicion are waived for it
    test        a real message that checks whether a hop has recovered; a *probe* is a session without mail
    sink        a routing plugin, such as a transport table, which can *name* the hops of a message

What the choice is made from, in the package `views`:

    class_views, view_builder   the cached next hops (`class_view`) of each class, grouped into `tier`s
    peer_network                the links to other nodes, and the paths through them
    context                     the state of one routing decision
    exclusions, gate            the reasons for exclusions, and the check whether a message may use a hop now
    exit_paths                  the pairs of a first hop and an exit by which a message can leave the cluster

How much mail a hop may get, in the package `load`:

    backlog, traffic            how much mail of each class waits and moves, here and at the other nodes
    inflight_limit              how much mail an exit may have in flight
    credit                      how much mail a peer may send
    narrow_lines                which path a large message takes, and how much of such mail a peer may get
    overflow                    when mail stops waiting for a tier, and uses a more expensive one
    shares                      how much mail is owed to hosts with a promised share
    competition                 which exits a class cedes to other classes

The parts of the choice:

    detectors                   collects the exclusions of one message
    exits                       which of this node's exits is next in turn
    peers                       which other node leads to an exit
    standby                     which links are unused, because other members send their mail
    steering                    which hosts yield to better ones, because they delay or duplicate mail
    demotion                    which hosts rank lower, because their canaries are late or they are on a blocklist
    named_hops                  which hop a message takes of those that a sink or an operator has named
    direct                      what is special about MX hosts
    silence                     whether a message abandons a session in which its hop does not reply
    obstacles                   why a message waits
"""
