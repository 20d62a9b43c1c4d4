"""The five servers of docs/mesh.md behind a router with the page's firewall, and a reader who follows the page."""

import re
import subprocess
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from pathlib import Path

from tests.support.processes.namespaces import Halves, ip
from tests.support.processes.page_servers import ROOT, Site

PAGE = (ROOT / "docs" / "mesh.md").read_text("utf-8").replace("\\\n", "")
(_, PICTURE), (_, RULES), *STEPS, (_, FURTHER_SERVER), _RESERVE = re.findall(r"(?ms)^```(\w+)\n(.*?)^```", PAGE)
FURTHER_RULE = "ip saddr { 192.0.2.21, 192.0.2.23 } ip daddr { 192.0.2.21, 192.0.2.23 } tcp dport { 7925, 7946 } accept"
SERVERS = dict(sorted(re.findall(r"(\w+)  (192\.0\.2\.\d+)", PICTURE), key=lambda server: server[1]))
ROUTING = "cd /proc/sys/net/ipv4; echo 1 > ip_forward; echo 0 | tee conf/*/send_redirects conf/*/rp_filter"


@contextmanager
def open_site(folder: Path, rules: str = RULES, servers: Mapping[str, str] = SERVERS) -> Iterator[Site]:
    """Boot the servers. All their packets pass a router, which has these rules for nftables."""
    with Halves([*servers, "outside", "router"]) as network, ExitStack() as stack:
        site = Site(servers, folder, network, stack)
        for member in (*servers, "outside"):
            space = network.space(member)
            source = ["src", servers[member]] if member in servers else []
            ip("-n", space, "route", "flush", "dev", "eth0")
            ip("-n", space, "route", "add", "default", "via", network.host("router"), "dev", "eth0", "onlink", *source)
        ip("-n", network.space("router"), "route", "add", "default", "dev", "eth0")
        subprocess.run([*network.inside("router"), "sh", "-ec", ROUTING], check=True, capture_output=True)
        subprocess.run([*network.inside("router"), "nft", "-f", "-"], input=rules, text=True, check=True)
        yield site


def follow_step(site: Site, language: str, block: str) -> None:
    """Run a block of commands, or add the last key of a block to the file and the servers that its first line names."""
    if language == "console":
        site.follow(block)
        return
    comment, section, *_, key = block.splitlines()
    for name in SERVERS.keys() & re.findall(r"\w+", comment):
        file = site.machines[name].root / "etc/smtpmesh" / comment.split()[2]
        file.write_text(re.sub(rf"(?m)^{re.escape(section)}.*\n", f"{section}\n{key}\n", file.read_text()))
