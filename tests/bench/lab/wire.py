"""Joins two network namespaces by a wire that delays every IP packet, so that handshakes take round trips too.

The wire is a tun device in each namespace, and the event loop carries the packets. Unlike netem, that needs no module
which a small kernel may lack. The wire does not limit the bandwidth.
"""

import asyncio
import contextlib
import fcntl
import io
import struct
from collections.abc import Iterator, Mapping
from pathlib import Path

from tests.support.processes.namespaces import call_inside, ip

TUN = Path("/dev/net/tun")
TUNSETIFF, IFF_TUN, IFF_NO_PI = 0x400454CA, 0x0001, 0x1000
"""From linux/if_tun.h."""
DEVICE = "wire"
PACKET_BYTES_MAX = 9000
"""Larger than on the Internet, because each packet costs processor time that the relays need."""


@contextlib.contextmanager
def delaying_wire(addresses: Mapping[str, str], latency_s: float) -> Iterator[None]:
    """Join two namespaces within the block. `addresses` has the address of each one, in the same /24 network."""
    loop = asyncio.get_running_loop()

    def carry(source: io.FileIO, target: io.FileIO) -> None:
        if packet := source.read(PACKET_BYTES_MAX):
            loop.call_later(latency_s, lambda: target.closed or target.write(packet))

    with contextlib.ExitStack() as stack:
        one, other = (stack.enter_context(call_inside(space, _open_device)) for space in addresses)
        for space, address in addresses.items():
            ip("-n", space, "addr", "add", f"{address}/24", "dev", DEVICE)
            ip("-n", space, "link", "set", DEVICE, "mtu", str(PACKET_BYTES_MAX), "up")
        for source, target in ((one, other), (other, one)):
            loop.add_reader(source, carry, source, target)
            stack.callback(loop.remove_reader, source)
        yield


def _open_device() -> io.FileIO:
    device = io.FileIO(TUN, "r+")
    fcntl.ioctl(device, TUNSETIFF, struct.pack("16sH22x", DEVICE.encode(), IFF_TUN | IFF_NO_PI))
    return device
