"""Two relays that deliver directly keep to the limits of a domain together."""

import asyncio
from pathlib import Path

from smtp_edge.tools.demo.cluster import Cluster
from tests.support.processes.operator_commands import smtpmesh
from tests.support.processes.scene import admin_calls, wait_members, wait_until
from tests.support.processes.submitting import connect, submit
from tests.support.servers.every_name import DIRECT, name_server
from tests.support.servers.host import Host, listening
from tests.waiting import until

LIMITS = """
[[domain]]
name = "Slow.test"
messages_per_minute = 120
limits = ["4/hour"]

[[domain]]
name = "few.test"
recipients_max = 2
"""


async def test_a_domain_gets_no_more_than_it_takes_and_others_do_not_wait(folder: Path) -> None:
    host = Host()
    async with listening(host) as port, name_server() as names:
        settings = DIRECT.format(names=names, port=port) + LIMITS
        with Cluster(folder, relays=("A", "B"), hosts=(), external={"live": port}, settings=settings) as cluster:
            await asyncio.to_thread(cluster.start)
            await asyncio.to_thread(wait_members, cluster, admin_calls(cluster), 60)
            for relay in cluster.relays.values():
                await submit(relay, [(f"{relay.name[-1]}{n}@a.test", "ann@slow.test") for n in range(5)], 1)
            async with connect(relay) as client:
                await client.sendmail("sue@a.test", [f"r{n}@few.test" for n in range(5)], "Subject: x\r\n\r\nx\r\n")
            await until(lambda: host.copies >= 4 + 3)

            def is_used_up() -> bool:
                return "its quota of 4/hour is used up" in smtpmesh(relay, "explain", "ann@slow.test").stdout

            await asyncio.to_thread(wait_until, is_used_up, 30, "the relay knows what the other one has sent")
            assert (len(host.taken), host.copies) == (4 + 1, 4 + 3)
