"""Reports what becomes of each recipient to an HTTP endpoint (docs/delivery-events.md)."""
