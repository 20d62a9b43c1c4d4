"""The program of `helm test`: the Service accepts a connection, and all nodes form one cluster without a warning."""

import re
import socket
import sys
import time
from http.client import HTTPConnection, HTTPException

WAIT_S = 60.0
"""How long nodes that have just started may take to find each other."""


def find_faults(service: str, port: int) -> list[str]:
    """Return what is wrong with the nodes behind a Service."""
    socket.create_connection((service, port), timeout=10).close()
    addresses = {str(found[4][0]) for found in socket.getaddrinfo(f"{service}-peers", None)}
    faults = []
    for address in sorted(addresses):
        connection = HTTPConnection(address, 9427, timeout=10)
        connection.request("GET", "/metrics")
        text = connection.getresponse().read().decode()
        faults += re.findall(r'(?m)^smtpmesh_finding\{.*level="(?:warning|critical)".*\}', text)
        counts = re.findall(r'(?m)^smtpmesh_gossip_members\{state="(?:up|reachable)"\} (\d+)', text)
        if (reached := sum(map(int, counts))) != len(addresses) - 1:
            faults.append(f"{address} reaches {reached} of {len(addresses) - 1} other relays")
    return faults


deadline = time.monotonic() + WAIT_S
while True:
    try:
        faults = find_faults(sys.argv[1], int(sys.argv[2]))
    except (OSError, HTTPException) as error:
        faults = [f"a relay does not answer: {error}"]
    if not faults or time.monotonic() > deadline:
        print("\n".join(sorted(set(faults))) or "All relays work.")
        sys.exit(bool(faults))
    time.sleep(2)
