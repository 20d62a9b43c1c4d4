"""Real nodes join a cluster, keep others out of it, and run as several processes."""
