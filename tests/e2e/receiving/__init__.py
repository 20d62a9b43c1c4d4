"""How real nodes take mail: from other programs, over HTTP, within limits, and from hostile clients."""
