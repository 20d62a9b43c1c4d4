"""A node: all parts of one relay, built, connected and run in one process.

listeners ─> acceptor ─> store <─> dispatcher ─> client
                │                     │  ▲
                └──── backlogs ───> routing shell <─> engine
                                      │  ▲
                                      ▼  │
                                     gossip        the admin service and metrics read all of it

process       what `smtpmesh run` calls: the event loop, signals, the exit code
running       start and stop in a safe order; what one part does when another one changes
parts         builds and connects the parts
reconfigure   changes their settings while mail goes on
waiting       waits at the start for the database and the listen addresses
view          what the admin service and metrics can read and change
services      what sinks may ask of their node
"""
