"""Exports the state of a node as Prometheus metrics, and answers health probes."""
