"""Parsing and storing of inbound mail data."""
