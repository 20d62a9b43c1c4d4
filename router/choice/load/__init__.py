"""Follows how much mail waits and flows, and decides how much of it a hop may get."""
