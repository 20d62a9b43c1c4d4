"""The message as sinks read and edit it."""
