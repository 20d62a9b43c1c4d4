"""Delivers mail: from a received message to the result of each attempt.

A message passes `accept`, `schedule` and `settle`, in this order. `Dispatcher` is the interface of the last two, and
`Context` holds what all parts share. `docs/architecture.md` lists each step with its file.
"""
