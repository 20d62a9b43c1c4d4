"""How real nodes choose next hops and deliver to them, and what they report afterwards."""
