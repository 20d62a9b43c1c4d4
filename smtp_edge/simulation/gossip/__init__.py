"""The real gossip machines on a modelled network, with or without relays around them."""
