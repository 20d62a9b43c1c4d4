"""Decides where a delivery may go, before it is stored, copied or transferred.

`rules` has the decision, and `restrictor` asks the `route` sinks for it and has it stored.
"""
