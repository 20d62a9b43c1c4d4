"""Carries calls to a member that this node cannot dial, through nodes that have `mesh.forward_calls`.

Those nodes copy bytes. TLS runs from end to end, so they can neither read nor alter a call. The member sees the
caller's own certificate, and decides as it does for a direct call. Manual: docs/security.md.

    paths       chooses the nodes through which a tunnel leads
    streams     opens a tunnel along a path, and copies its bytes
    entrances   the caller's side: a local socket for each member, to which gRPC connects
    stalls      finds the tunnels that must be closed because too many are not read
    service     the side of a node in between, with its checks and bounds
"""
