"""Reads, builds or removes single header fields."""
