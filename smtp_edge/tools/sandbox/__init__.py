"""Runs the cluster of the fixture `smtp_cluster` without pytest, for people and for tests in other languages.

server     the process of `smtpmesh sandbox`: its SMTP address, its console and its output
calls      what the subcommands can ask of it
control    the socket by which they find it
"""
