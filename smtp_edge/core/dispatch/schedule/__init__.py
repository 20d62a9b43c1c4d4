"""Gives waiting deliveries their turns, asks where each one goes, and starts the attempts. Begin with `scheduler`.

scheduler        scans the queues, and acts on the answer for each delivery
turns            the order in which queues are scanned
blocked_queues   when queues that have had to wait are scanned again
sweeper          the timer that moves mail to disk which has waited for too long
spill            how a long subqueue continues on disk
retries          the limits that keep retries from delaying other mail
last_turns       when mail that keeps being deferred gives way to its sender's other mail
choice           the answers about a delivery, which `choosers` and `sink_chooser` give
next_hop         the request for a route
attempts         the attempts that are under way, and `sink_delivery` for those that go to a sink
sink_repeats     whether a sink may have had a message before
"""
