"""What the router knows about the next hops of a class, and which of them one message may use."""
