"""The SMTP server: listeners, sessions and access control. Start reading at `inbound`.

Outgoing SMTP is in `smtp_edge.core.send`.
"""
