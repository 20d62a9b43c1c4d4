"""The caller's side of the admin service: asks one node or all of them, and merges and judges their answers."""
