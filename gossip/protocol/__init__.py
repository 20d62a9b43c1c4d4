"""The gossip protocol as a state machine without I/O. `gossip.protocol.machine` is its entry point."""
