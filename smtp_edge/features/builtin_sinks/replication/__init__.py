"""The `replicate` and `applier` sinks, which replicate database tables by mail."""
