"""Receives mail by HTTP (docs/http-submission.md). Only a node with such a listener imports this package."""
