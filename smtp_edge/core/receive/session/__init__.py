"""One inbound SMTP session: its connection, commands and replies."""
