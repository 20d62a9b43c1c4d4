"""Real relays keep a user within a limit together, and hold the mail of a stopped sender wherever it is."""

import asyncio
from pathlib import Path

from smtp_edge.control.overrides_file import FILE
from smtp_edge.testing.cluster import Relay
from smtp_edge.tools.demo.cluster import Cluster
from tests.e2e.support.limited_senders import LIMIT, Provider, call, log_in, three_relays
from tests.support.processes.operator_commands import smtpmesh
from tests.support.processes.scene import admin_calls, closed_port, events, wait_members, wait_until
from tests.waiting import until

STAY = "still held, because a stop or another hold is in force (`smtpmesh queue --state held`)"


async def send(relay: Relay, user: str, messages: int = 1, recipients: int = 1) -> None:
    """Send as a user, with another envelope sender in the domain `USER.test` for each message."""

    def work() -> None:
        with log_in(relay, user) as client:
            for number in range(messages):
                to = [f"r{n}@example.net" for n in range(recipients)]
                client.sendmail(f"{relay.name[-1]}{number}@{user.lower()}.test", to, "Subject: x\r\n\r\nx\r\n")

    await asyncio.to_thread(work)


async def run(relay: Relay, *words: str) -> str:
    done = await asyncio.to_thread(smtpmesh, relay, *words)
    return done.stdout + done.stderr


async def wait_stored(cluster: Cluster, state: str, count: int) -> None:
    """Wait until the relays have so many deliveries in a state. They store an outcome after the provider's reply."""
    calls = admin_calls(cluster)

    def count_stored() -> int:
        return sum(len(calls.call(name, "GetQueue", states=[state]).deliveries) for name in cluster.relays)

    await asyncio.to_thread(wait_until, lambda: count_stored() == count, 60, f"{count} deliveries are {state}")


async def restart(cluster: Cluster, *relays: Relay) -> None:
    for relay in relays:
        relay.server.spawn()
    for relay in relays:
        await asyncio.to_thread(cluster.wait_relay, relay)


async def test_one_user_at_three_relays_stays_within_the_limit_also_after_a_crash(folder: Path) -> None:
    host = Provider()
    async with three_relays(folder, host, LIMIT, exits_at="AB") as cluster:
        a, b, c = cluster.relays.values()
        flood = [send(relay, user, 15, 20) for relay in (a, b, c) for user in ("alice", "Alice")]
        await asyncio.gather(*flood, send(a, "bob", 10))
        await until(lambda: host.recipients.total() >= 1010)
        listed = await call(b, "ListSenders")
        assert dict(listed.above_limit) == {"user:alice": 40}
        assert (listed.uses[0].name, listed.uses[0].used, listed.uses[0].over) == ("user:alice", 1000, True)
        # Which relays get the messages above the limit depends on their speed.
        first = next(relay for relay in (a, b, c) if events(relay.server.log, "sender.above_limit"))
        assert "user:alice sent more than a limit allows" in await run(first, "health")
        assert host.recipients == {"alice.test": 1000, "bob.test": 10}

        for relay in (a, b, c):
            relay.server.kill()
        await restart(cluster, a)
        await send(a, "alice")
        assert (await call(a, "ListSenders")).uses[0].used == 1000
        held = (await call(a, "ReleaseSenderMail", name="ALICE", dry_run=True)).deliveries
        assert (await call(a, "ReleaseSenderMail", name="alice")).deliveries == held >= 1
        await until(lambda: host.recipients["alice.test"] >= 1000 + 20 * (held - 1) + 1)


async def test_a_stop_holds_mail_everywhere_and_resume_releases_only_that(folder: Path) -> None:
    host = Provider()
    async with three_relays(folder, host, "", exits_at="BC") as cluster:
        a, b, c = cluster.relays.values()
        await send(a, "bob")
        await until(lambda: host.recipients["bob.test"] == 1)
        host.busy = True
        await asyncio.gather(send(a, "alice", 3), send(b, "alice", 2), send(c, "alice", 2))
        await wait_stored(cluster, "deferred", 7)
        by_operator = await run(b, "queue", "hold", "--sender", "B0@alice.test", "--local")
        assert "1" in by_operator
        c.server.kill()
        said = await run(a, "sender", "stop", "Alice", "--reason", "leaked password")
        assert "user:alice is stopped" in said
        assert "relay-c: does not answer; if it is running, it still sends this sender's mail" in said

        host.busy = False
        await restart(cluster, c)
        await asyncio.gather(send(c, "alice"), send(c, "bob"))
        await until(lambda: host.recipients["bob.test"] == 2)
        await asyncio.to_thread(wait_members, cluster, admin_calls(cluster), 60)
        assert (await call(c, "StopSender", name="alice")).deliveries == 8
        listed = await run(b, "sender", "list")
        assert listed.splitlines()[1].split()[:2] == ["user:alice", "8"]
        assert listed.splitlines()[1].endswith("leaked password")
        assert host.recipients["alice.test"] == 0

        assert await run(b, "sender", "resume", "alice") == f"user:alice is resumed; 7 deliveries released; 1 {STAY}\n"
        await until(lambda: host.recipients["alice.test"] >= 7)
        assert (await call(b, "GetQueue")).held == 1
        assert "B0@alice.test" not in host.taken


async def test_commands_count_only_what_leaves_and_no_stop_is_forgotten_with_its_mail(folder: Path) -> None:
    host = Provider()
    limit = '[[sender_limit]]\nonly = ["bob"]\nlimits = ["1/day"]\naction = "hold"\n'
    async with three_relays(folder, host, limit) as cluster:
        a, b, c = cluster.relays.values()
        await send(b, "bob", 3)
        await run(a, "sender", "stop", "bob")
        assert await run(a, "sender", "release", "bob") == f"user:bob: 0 deliveries released; 2 {STAY}\n"
        await call(a, "ResumeSender", name="bob")

        await call(a, "StopSender", name="alice")
        await send(b, "alice", 2)
        await call(a, "StopSender", name="B0@alice.test")
        assert await run(a, "sender", "resume", "alice") == f"user:alice is resumed; 1 delivery released; 1 {STAY}\n"
        await until(lambda: host.recipients == {"alice.test": 1, "bob.test": 1})
        await wait_stored(cluster, "claimed", 0)  # or the crash would repeat a delivery

        for relay in (a, b, c):
            relay.server.kill()
        for path in [*b.folder.rglob(FILE), *b.folder.rglob("orders.sqlite*")]:
            path.unlink()
        await restart(cluster, b)
        await call(b, "ListSenders")  # waits for the first review of the queue
        assert "1 held here by a stop that this node does not know: b0@alice.test" in await run(b, "health")
        assert "1 delivery released" in await run(b, "sender", "resume", "B0@alice.test")
        await until(lambda: host.recipients["alice.test"] == 2)


async def test_the_workers_of_a_machine_take_each_others_stops_without_admin_peers(folder: Path) -> None:
    with Cluster(folder, relays=("A",), hosts=(), external={"provider": closed_port()}, workers=2) as cluster:
        await asyncio.to_thread(cluster.start)
        (relay,) = cluster.relays.values()
        calls = admin_calls(cluster)
        await until(lambda: calls.members(relay.name) == 2)
        assert (await call(relay, "StopSender", name="alice")).missing == []
        await until(lambda: len(events(relay.server.log, "sender.stopped")) == 2)
