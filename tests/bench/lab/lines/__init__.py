"""Meshes whose lines have a limited bandwidth, for `bench lines`: with real nodes, and in the simulator."""
