"""Clusters in virtual time, and the checks of what they report."""
