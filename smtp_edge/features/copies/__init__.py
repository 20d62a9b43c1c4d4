"""Replication of queued mail to a second node, for clusters without a shared database.

The *owner* of a message is the node that delivers it. The *keeper* is the node that stores its second copy, and takes
the message over if the owner dies or loses its disk.
"""
