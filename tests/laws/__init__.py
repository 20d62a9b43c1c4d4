"""Six laws that routing must keep, tested on simulated runs. `laws.py` states them."""
