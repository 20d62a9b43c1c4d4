"""The frames and records that nodes exchange, and their encoding as protocol buffers."""
