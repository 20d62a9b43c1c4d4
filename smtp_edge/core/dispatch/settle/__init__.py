"""Decides what follows from an attempt, and writes that to the queue."""
