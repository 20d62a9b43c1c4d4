"""Lets a machine join the cluster with one command, and lets members renew their certificates automatically."""
