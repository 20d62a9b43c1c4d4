"""Connects the routing engine with mail, and follows changes of routes and drains."""
