"""Accepted mail survives crashes, cuts, lost disks and upgrades."""
