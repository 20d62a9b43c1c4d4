"""One outbound SMTP transaction, and the meaning of its replies."""
