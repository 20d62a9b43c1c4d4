"""The gRPC service, client and files that connect the gossip protocol to the network and the disk."""
