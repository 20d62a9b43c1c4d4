"""Joins machines by lines of limited bandwidth. Each machine is a network namespace, and one more is their router.

The router has routes only along the lines. It shapes each direction with a token bucket, whose buffer holds 200 ms.
This needs root, `ip` and `tc`.
"""

import json
import subprocess
from collections.abc import Mapping
from pathlib import Path

from tests.bench.lab.lines.plans import HEADER_BYTES, MBIT
from tests.bench.lab.meshes import Way
from tests.support.processes.namespaces import Names, call_inside, ip
from tests.waiting import LIMIT_S

QUICK_BITS_PER_S = 10_000 * MBIT
BURST_BYTES_MIN = 3200
"""The least size of a token bucket: two frames."""


class ShapedNetwork(Names):
    """`rates` has the bits a second from one machine to another. No packets pass between other machines."""

    def __init__(self, rates: Mapping[Way, int]) -> None:
        super().__init__()
        self._numbers = {name: number for number, name in enumerate(sorted({here for here, _ in rates}), 10)}
        self._spaces: dict[str, str] = {}
        try:
            self._router = self.add("router")
            call_inside(self._router, lambda: Path("/proc/sys/net/ipv4/ip_forward").write_text("1"))
            for name in self._numbers:
                self._add_machine(name)
            self._add_lines(rates)
        except BaseException:
            self.close()
            raise

    def host(self, name: str) -> str:
        """Return the address of a machine."""
        return f"10.16.{self._numbers[name]}.2"

    def inside(self, name: str) -> list[str]:
        """Return the words before a command that is to run on a machine."""
        return ["ip", "netns", "exec", self._spaces[name]]

    def shape(self, way: Way, bits_per_s: int) -> None:
        """Set the bandwidth from one machine to another."""
        here, there = way
        number = self._numbers[here]
        burst_bytes = max(BURST_BYTES_MIN, bits_per_s // 400)
        bucket = f"tbf rate {bits_per_s} burst {burst_bytes} latency 200ms"
        self._call_tc(f"qdisc replace dev {there} parent 1:{number} handle {number}: {bucket}")

    def count_carried(self, way: Way) -> int:
        """Return the bytes of TCP payload that have passed from one machine to another."""
        here, there = way
        disciplines = json.loads(self._call_tc(f"-json -statistics qdisc show dev {there}"))
        (bucket,) = (item for item in disciplines if item["handle"] == f"{self._numbers[here]}:")
        return int(bucket["bytes"] - HEADER_BYTES * bucket["packets"])

    def _add_machine(self, name: str) -> None:
        space = self.add(name)
        self._spaces[name] = space
        gateway = f"10.16.{self._numbers[name]}.1"
        ip("-n", self._router, "link", "add", "name", name, "type", "veth", "peer", "name", "eth0", "netns", space)
        ip("-n", self._router, "address", "add", f"{gateway}/24", "dev", name)
        ip("-n", self._router, "link", "set", "dev", name, "up")
        ip("-n", space, "address", "add", f"{self.host(name)}/24", "dev", "eth0")
        ip("-n", space, "link", "set", "eth0", "up")
        ip("-n", space, "route", "add", "10.16.0.0/16", "via", gateway, "congctl", "cubic")
        self._call_tc(f"qdisc add dev {name} root handle 1: htb")

    def _add_lines(self, rates: Mapping[Way, int]) -> None:
        for here, number in self._numbers.items():
            for there in self._numbers.keys() - {here}:
                if (here, there) not in rates:
                    ip("-n", self._router, "rule", "add", "from", self.host(here), "to", self.host(there), "blackhole")
                    continue
                source = f"u32 match ip src {self.host(here)}/32"
                self._call_tc(f"class add dev {there} parent 1: classid 1:{number} htb rate 10gbit quantum 1514")
                self._call_tc(f"filter add dev {there} parent 1: protocol ip {source} flowid 1:{number}")
                self.shape((here, there), rates[here, there])

    def _call_tc(self, text: str) -> str:
        command = ["tc", "-n", self._router, *text.split()]
        return subprocess.run(command, check=True, capture_output=True, text=True, timeout=LIMIT_S).stdout
