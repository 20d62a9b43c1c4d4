"""Replication of queued mail to a second relay, for clusters without a shared database.

The *owner* of a message is the relay that delivers it. The *keeper* is the relay that stores its second copy, and takes
the message over if the owner dies or loses its disk.
"""
