"""The graph of the cluster, and the ranks and traffic shares that are computed from it."""
