"""Reads negative SMTP replies, to tell what a server objects to (`docs/refusals.md`)."""
