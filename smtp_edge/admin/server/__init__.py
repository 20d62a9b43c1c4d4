"""The gRPC servers at which admin calls arrive, from operators and from other members."""
