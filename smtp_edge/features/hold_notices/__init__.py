"""Tells the mailbox `queue.hold_notices_to` of the mail that sinks hold. Manual: docs/operations.md."""
