"""Commands for trying sinks and simulating failures."""
