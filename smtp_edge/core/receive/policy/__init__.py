"""Access control of the SMTP server: relay permission, [[access]] rules and rate limits for clients."""
