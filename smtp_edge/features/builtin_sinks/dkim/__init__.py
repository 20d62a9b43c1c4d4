"""The `dkim` sink, which signs mail."""
