"""Sends one message over an open SMTP connection, and turns the server's replies into a result."""
