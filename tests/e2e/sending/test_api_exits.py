"""Real relays with an exit by HTTP API: failover, faults under load, the header rule, quotas, and earlier releases."""

import json
import re
import smtplib
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from itertools import count
from pathlib import Path

import pytest

from smtp_edge.testing.cluster import Relay
from smtp_edge.testing.ports import find_port
from smtp_edge.tools.demo.cluster import Cluster
from tests.e2e.support.api_provider import Call, Fault, Provider
from tests.support.processes.one_relay import send, wait_kept
from tests.support.processes.operator_commands import smtpmesh
from tests.support.processes.scene import events, wait_until
from tests.support.servers.keeper import Keeper

QUICK = "[queue]\nretry_first_s = 1\nretry_max_s = 2\n"
PROBES = "[router]\nprobe_interval_s = 1\n"
FOR_A_LIST = b"From: sender@demo.test\r\nTo: team@demo.test\r\n\r\nhello\r\n"
PAUSED = Fault(403, {"error": {"code": "ErrorMessageSubmissionBlocked", "message": "Blocked"}})


def route(relay: Relay, via: list[str], sections: str) -> Relay:
    """Set the exits of a relay's route, and add sections to its configuration."""
    text = re.sub(r"via = .*", f"via = {json.dumps(via)}", relay.config.read_text())
    relay.config.write_text(text.replace("[queue]\n", QUICK) + f"\n{sections}")
    return relay


def list_waiting(relay: Relay) -> list[dict[str, object]]:
    return json.loads(smtpmesh(relay, "queue", "--json").stdout)["deliveries"]


def submit(relay: Relay, numbers: range) -> None:
    with smtplib.SMTP(*relay.smtp, local_hostname="client.demo.test", timeout=60) as client:
        for number in numbers:
            content = f"To: ann@demo.test\r\nMessage-ID: <{number}@load>\r\n\r\nhello\r\n"
            client.sendmail("sender@demo.test", ["ann@demo.test", "blind@demo.test"], content)


def find_number(content: bytes) -> int:
    return int(re.search(rb"<(\d+)@load>", content)[1])


@pytest.mark.release
def test_beside_an_smtp_host_no_fault_loses_or_bounces_mail_and_each_duplicate_was_in_doubt(folder: Path) -> None:
    throttled, lost = Fault(429, "slow down", {"Retry-After": "1"}), Fault(0, sends=True)
    plan = {10: lost, 20: Fault(500, sends=True), 30: Fault(502), 40: Fault(503), 50: throttled, 70: lost}
    plan |= dict.fromkeys(range(80, 83), PAUSED)
    numbers, calls_min, total = count(1), 100, 0
    with Keeper(answer_after_s=0.02) as keeper, Provider() as provider:

        def decide(_: Call) -> Fault | None:
            if (number := next(numbers)) == 60:
                provider.expire_token()
            return plan.get(number)

        def count_arrivals() -> Counter[int]:
            contents = [*(call.content for call in provider.sent), *(kept.data for kept in keeper.messages)]
            return Counter(map(find_number, contents))

        provider.decide = decide
        with Cluster(folder / "c", relays=("A",), hosts=(), external={"k": keeper.port}) as cluster:
            sections = provider.configure("graph", folder, "limits = []")
            relay = route(cluster.relays["relay A"], ["api", "k"], sections)
            cluster.start()
            while (total < 600 or len(provider.calls) < calls_min) and total < 20_000:
                with ThreadPoolExecutor(4) as pool:
                    list(pool.map(submit, [relay] * 4, [range(total + at, total + 200, 4) for at in range(4)]))
                total += 200
                wait_until(lambda: len(count_arrivals()) > total - 20, 60, "most of the mail")  # noqa: B023
            wait_until(lambda: not list_waiting(relay), 60, "an empty queue")
    attempts = events(relay.server.log, "attempt")
    arrivals = count_arrivals()
    in_doubt = Counter(find_number(it["message_id"].encode()) for it in attempts if it["outcome"] == "in-doubt")
    repeats = arrivals - Counter(range(total))
    print(f"{total} messages, {len(provider.sent)} by API, {repeats.total()} repeats, {in_doubt.total()} in doubt")
    assert len(provider.calls) >= calls_min
    assert keeper.messages
    assert sorted(arrivals) == list(range(total))
    assert [it for it in attempts if not it["sender"]] == []  # no bounce was sent
    assert {tuple(sorted(it.recipients)) for it in (*provider.sent, *keeper.messages)} == {
        ("ann@demo.test", "blind@demo.test")
    }
    assert (repeats.total(), in_doubt.total()) == (3, 4)
    assert repeats <= in_doubt
    assert provider.tokens_count == 2


def test_mail_that_the_api_cannot_carry_is_neither_bounced_nor_changed_while_an_able_exit_is_down(folder: Path) -> None:
    with Keeper() as keeper, Provider() as provider:
        closed = find_port(set())
        with Cluster(folder / "c", relays=("A",), hosts=(), external={"k": closed}) as cluster:
            sections = provider.configure("gmail", folder, 'other_recipients = "hide"')
            relay = route(cluster.relays["relay A"], ["api", "k"], sections)
            cluster.start()
            assert send(relay, FOR_A_LIST)[0] == 250
            wait_until(lambda: any(int(it["attempts"]) > 1 for it in list_waiting(relay)), 30, "a second deferral")
            relay.config.write_text(relay.config.read_text().replace(f"port = {closed}", f"port = {keeper.port}"))
            assert smtpmesh(relay, "reload").returncode == 0
            (kept,) = wait_kept(keeper, 1)
    assert (kept.below(1), provider.calls) == (FOR_A_LIST, [])


@pytest.mark.parametrize(
    ("other_recipients", "reached", "words"),
    [("refuse", "sender@demo.test", b"5.3.3"), ("hide", "ann@demo.test", b"X-Header-To: team@demo.test")],
)
def test_without_an_able_exit_mail_is_bounced_with_the_reason_or_sent_with_hidden_fields(
    folder: Path, other_recipients: str, reached: str, words: bytes
) -> None:
    with Provider() as provider, Cluster(folder / "c", relays=("A",), hosts=()) as cluster:
        sections = provider.configure("gmail", folder, f'other_recipients = "{other_recipients}"')
        relay = route(cluster.relays["relay A"], ["api"], sections)
        cluster.start()
        code, reply = send(relay, FOR_A_LIST)
        assert code == 250
        wait_until(lambda: provider.sent and not list_waiting(relay), 30, "a message")
        history = smtpmesh(relay, "queue", "show", reply.split()[-1]).stdout
    (call,) = provider.sent
    assert call.recipients == [reached]
    assert words in call.content
    assert ("To and Cc hidden" in " ".join(history.split())) == (other_recipients == "hide")


def test_of_several_requests_only_the_recipient_that_failed_is_tried_again(folder: Path) -> None:
    with Provider() as provider, Cluster(folder / "c", relays=("A",), hosts=()) as cluster:
        provider.faults = [None, None, Fault(429)]
        relay = route(cluster.relays["relay A"], ["api"], provider.configure("mailgun", folder, "recipients_max = 1"))
        cluster.start()
        assert send(relay, FOR_A_LIST, "ann", "bob", "cat")[0] == 250
        wait_until(lambda: len(provider.sent) > 2 and not list_waiting(relay), 30, "three messages")
    assert [call.recipients for call in provider.sent] == [["ann@demo.test"], ["bob@demo.test"], ["cat@demo.test"]]
    assert all(f"queued as provider-id-{number}" in relay.server.log.read_text() for number in (1, 2))


def test_retry_after_and_the_quota_of_an_ses_account_are_obeyed(folder: Path) -> None:
    with Provider() as provider, Cluster(folder / "c", relays=("A",), hosts=()) as cluster:
        provider.account = Fault(200, {"SendingEnabled": True, "SendQuota": {"Max24HourSend": 4.0, "MaxSendRate": 50}})
        provider.faults = [Fault(429, "slow down", {"Retry-After": "2"})]
        relay = route(cluster.relays["relay A"], ["api"], provider.configure("ses", folder) + PROBES)
        cluster.start()
        submit(relay, range(1))
        wait_until(lambda: provider.sent, 30, "the first message")
        assert provider.calls[1].at - provider.calls[0].at >= 2
        submit(relay, range(1, 4))
        wait_until(lambda: events(relay.server.log, "limit.quota_used_up"), 30, "the end of the quota")
        wait_until(lambda: len(list_waiting(relay)) == 2, 30, "two waiting messages")
        assert len(provider.sent) == 2
        provider.account = Fault(200, {"SendingEnabled": True, "SendQuota": {"Max24HourSend": -1, "MaxSendRate": 50}})
        wait_until(lambda: len(provider.sent) == 4, 60, "the rest, after a probe has seen the new quota")


def test_each_exit_adds_its_own_fields_also_after_a_failover(folder: Path) -> None:
    content = b"From: sender@demo.test\r\nTo: ann@demo.test\r\nX-Stream: mine\r\n\r\nhello\r\n"
    with Keeper() as keeper, Provider() as provider:
        provider.decide = lambda _: PAUSED
        with Cluster(folder / "c", relays=("A",), hosts=(), external={"k": keeper.port}) as cluster:
            sections = provider.configure("graph", folder, 'add_headers = ["X-Api: 1"]')
            relay = route(cluster.relays["relay A"], ["api", "k"], sections)
            keys = 'name = "k"\nbackup = true\nadd_headers = ["X-Set: prod", "x-stream: default"]'
            relay.config.write_text(relay.config.read_text().replace('name = "k"', keys))
            cluster.start()
            with smtplib.SMTP(*relay.smtp, local_hostname="client.demo.test", timeout=60) as client:
                client.sendmail("sender@demo.test", ["ann@demo.test"], content)
            wait_until(lambda: keeper.messages, 60, "the message at the backup")
    assert provider.calls[0].content.startswith(b"X-Api: 1\r\nReceived:")
    assert keeper.messages[0].data.startswith(b"X-Set: prod\r\nReceived:")
    assert b"X-Api" not in keeper.messages[0].data
