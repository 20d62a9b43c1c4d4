"""Replication of queued mail to a second node, for clusters without a shared database.

The design is synchronous replication to one replica, with failover by a majority vote and a lease against split brain.

Roles. Every node has all of them at once, for different queues:

    owner       the node that has a queue and delivers its mail: the primary
    keeper      the node that stores the second copies of that mail: the replica
    witness     any other node; it votes on whether the owner is dead, and records its vote on disk
    heir        a keeper that has taken over mail; a *possible heir* has got a vote, and may have done so

Replication (capture.py, store.py, feed.py, uploads.py, parts.py, kept_queue.py):

    session     one stream from the owner to a keeper; like Raft's terms, sessions have rising numbers
    handshake   the first part of a session (`pb.Opening`)
    ack         the keeper's confirmation that a batch of commits is on its disk (`pb.Receipt`)
    full sync   the copying of all waiting mail, with which each session begins; the keeper is then *in sync*
    degraded    the owner has found no keeper in time, and goes on without one; its old copies become *stale*
    lineage     the list of a queue's starts; like PostgreSQL's timeline history, it reveals a restore from a backup
    queue UUID  the id of a whole queue, which changes with the disk; a *queue id* names one message

Failover (states.py, votes.py, owner.py, keeper.py, takeover_log.py, questions.py):

    takeover      a keeper moves its copies into its own queue, because the owner is dead or has lost the mail
    adoptions     how often a message has been taken over or imported; of two nodes, that with the higher count keeps it
    lease         the time for which no majority can consider the owner dead; without it, the owner sends no older mail
    poll          after a start or a lapse of its lease, the owner asks all members for possible heirs
    report        a keeper's list of the messages that it has taken over; the owner drops these from its queue
    takeover log  all that a node has recorded of votes and takeovers; its *log id* changes when it may have a gap
    memo          a summary of its queue that a node leaves with its peers, to recognise a restore from a backup
    layout        the machines and their direct links; with `copies = "auto"` it decides whether there are copies
    passive       said of copies where the layout has no majority: the owner obeys no lease and hardly waits for them,
                  so they are taken over only as held mail, and only when the owner has lost its queue
    alone         the setting `copies_takeover = "alone"`: a takeover needs no majority, at the risk of duplicates

second_copies.py assembles the parts. The rules are in states.py, votes.py, owner.py and layout.py, which do no I/O.
"""
