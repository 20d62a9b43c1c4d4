"""Outbound TLS: policies, DANE, MTA-STS and session resumption."""
