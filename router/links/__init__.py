"""Measurements of the links to next hops: availability, reliability, capacity and limits."""
