"""The certificates that identify the members of a cluster, with their expiry and revocation."""
