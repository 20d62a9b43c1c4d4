"""Carries the mail: `receive` takes it, `queue` keeps it, `dispatch` decides about it, and `send` passes it on."""
