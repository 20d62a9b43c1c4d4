"""The sockets on which a node accepts SMTP connections."""
