"""The SMTP server: listeners, sessions and access control. Outgoing SMTP is in `smtp_edge.core.send`."""
