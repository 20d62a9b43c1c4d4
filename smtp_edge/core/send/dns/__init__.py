"""DNS look-ups for outbound mail."""
