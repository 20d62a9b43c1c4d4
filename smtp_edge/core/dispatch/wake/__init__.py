"""Retries deferred mail early when a next hop works again, at the pace at which that mail leaves."""
