"""Modelled SMTP: the messages, the client of a relay, and the servers and links that it meets."""
