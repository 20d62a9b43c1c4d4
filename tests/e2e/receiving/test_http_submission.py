"""Submission over HTTP with the configuration and the `curl` commands of the manual.

curl -> relay A (two workers) -> keeper, and delivery events to an endpoint
"""

import json
import os
import re
import subprocess
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from datetime import UTC, datetime
from http.client import HTTPConnection, HTTPException
from pathlib import Path

import pytest

from gossip.pki.identity import Authority
from smtp_edge.auth.users import hash_password
from smtp_edge.testing.ports import find_port
from smtp_edge.tools.demo.cluster import Cluster
from tests.bench.fuzzers.http_schema import LISTENER
from tests.long_form import FULL
from tests.support.processes.one_relay import wait_kept
from tests.support.processes.scene import events, wait_until
from tests.support.servers.event_endpoint import EventEndpoint
from tests.support.servers.keeper import Keeper

ROOT = Path(__file__).resolve().parents[3]
PAGE = (ROOT / "docs" / "http-submission.md").read_text()
MESSAGE = "From: billing@example.org\nTo: ann@example.net\nBcc: archive@example.org\nSubject: raw\n\nhello\n"


@pytest.mark.slow
@pytest.mark.peer("curl")
def test_the_commands_of_the_page_work_and_their_ids_are_those_of_the_events(folder: Path) -> None:
    port, endpoint = find_port(set()), EventEndpoint(folder)
    (listener,) = re.findall(r"```toml\n(.*?)```", PAGE, re.DOTALL)
    send_json, get_schema, send_raw, send_to = re.findall(r"```sh\n(.*?)```", PAGE, re.DOTALL)
    settings = listener.replace("0.0.0.0:8443", f"127.0.0.1:{port}")
    settings += f'[events]\nurl = "http://127.0.0.1:{endpoint.port}/"\nsecret_file = "{folder}/secret"\n'
    authority = Authority.create("test", at=datetime.now(UTC))
    certificate, key = authority.issue("api", hosts=["localhost"], at=datetime.now(UTC))
    (folder / "ca.crt").write_bytes(authority.certificate_pem)
    (folder / "message.eml").write_text(MESSAGE)
    environment = {"PATH": os.environ["PATH"], "CURL_CA_BUNDLE": str(folder / "ca.crt"), "PASSWORD": "pass:word"}

    def run(command: str, user: str = "billing") -> str:
        words = ["sh", "-c", command.replace('"billing:', f'"{user}:')]
        given = environment | {"URL": f"https://localhost:{port}"}
        done = subprocess.run(words, cwd=folder, env=given, capture_output=True, text=True, timeout=60)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    with (
        Keeper() as keeper,
        Cluster(
            folder / "c", relays=("A",), hosts=(), external={"k": keeper.port}, settings=settings, workers=2
        ) as mesh,
    ):
        home = mesh.relays["relay A"].config.parent
        (home / "tls.crt").write_bytes(certificate)
        (home / "tls.key").write_bytes(key)
        (home / "users").write_text("".join(f"{user}:{hash_password('pass:word')}\n" for user in ("billing", "shop")))
        endpoint.start()
        try:
            mesh.start()
            (first,) = {run(send_json) for _ in range(6)}  # the kernel would spread these over both workers
            ids = [json.loads(answer)["id"] for answer in (first, run(send_raw), run(send_to), run(send_json, "shop"))]
            assert run(get_schema) == (ROOT / "smtp_edge/features/http/openapi.yaml").read_text()
            wait_until(lambda: len(endpoint.events) >= 8, 30, "an event for each recipient")
        finally:
            endpoint.stop()
        kept = wait_kept(keeper, 4)
    assert len(set(ids)) == len(kept) == 4
    assert {event["data"]["queue_id"] for event in endpoint.events} == set(ids)
    assert sum("bounces+1042@example.org" in message.mail for message in kept) == 1
    assert sum("archive@example.org" in " ".join(message.rcpts) for message in kept) == 3
    assert not any(b"archive@" in message.data for message in kept)


@pytest.mark.slow
def test_each_key_queues_one_message_although_the_relay_is_killed(folder: Path) -> None:
    port, numbers, answers = find_port(set()), range(80), {}
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))

    def post(number: int) -> str:
        body = f"From: a@demo.test\nTo: b@demo.test\nSubject: <{number}>\n\nhello\n".encode()
        headers = {"Content-Type": "message/rfc822", "Idempotency-Key": str(number)}
        request = urllib.request.Request(f"http://127.0.0.1:{port}/v1/messages", body, headers)
        with opener.open(request, timeout=60) as response:
            return json.load(response)["id"]

    def post_until_killed(number: int) -> None:
        try:
            answers[number] = post(number)
        except OSError, HTTPException:
            return
        if number == 30:  # seven other requests are at some step of their way
            mesh.kill("relay A")

    with Keeper() as keeper, ThreadPoolExecutor(8) as pool:
        exits, settings = {"k": keeper.port}, LISTENER.format(port)
        with Cluster(folder, relays=("A",), hosts=(), external=exits, settings=settings) as mesh:
            mesh.start()
            list(pool.map(post_until_killed, numbers))
            mesh.restart("relay A")
            ids = dict(zip(numbers, pool.map(post, numbers), strict=True))
            wait_until(lambda: all(keeper.named(b"<%d>" % number) for number in numbers), 60, "all messages")
    assert answers.items() < ids.items()
    for number in numbers:  # a delivery that the kill has cut off is repeated, but with the same queue id
        assert all(f"with HTTP id {ids[number]}".encode() in kept.data for kept in keeper.named(b"<%d>" % number))


def post_until_answered(port: int, key: int) -> str:
    """Post a message on a new connection, again while its twin is under way, and return the answer."""
    answers = []

    def is_answered() -> bool:
        body = f"From: a@demo.test\nTo: b@demo.test\nSubject: <{key}>\n\nhello\n"
        headers = {"Content-Type": "message/rfc822", "Idempotency-Key": str(key)}
        with closing(HTTPConnection("127.0.0.1", port, timeout=60)) as connection:
            connection.request("POST", "/v1/messages", body, headers)
            response = connection.getresponse()
            answers.append(response.read().decode())
        assert response.status in (202, 409), answers[-1]
        return response.status == 202

    wait_until(is_answered, 60, "the answer to a request")
    return answers[-1]


@pytest.mark.slow
def test_a_key_holds_at_all_workers_and_after_their_number_has_changed(folder: Path) -> None:
    port = find_port(set())
    keys = range(1000 if FULL else 40)
    with Keeper() as keeper, ThreadPoolExecutor(8) as pool:
        settings = LISTENER.format(port)
        with Cluster(
            folder, relays=("A",), hosts=(), external={"k": keeper.port}, settings=settings, workers=2
        ) as mesh:
            relay = mesh.relays["relay A"]
            mesh.start()
            twins = list(pool.map(post_until_answered, [port] * 2 * len(keys), sorted([*keys, *keys])))
            assert twins[::2] == twins[1::2]
            wait_kept(keeper, len(keys))
            assert len({line["node"] for line in events(relay.server.log, "request.repeated")}) == 2
            for count in (2, 1) if FULL else (1,):
                relay.server.stop()
                relay.config.write_text(relay.config.read_text().replace("workers = 2", f"workers = {count}"))
                relay.workers = count
                relay.server.spawn()
                mesh.wait_relay(relay)
                assert list(pool.map(post_until_answered, [port] * len(keys), keys)) == twins[::2]
        assert len(wait_kept(keeper, len(keys))) == len(keys)
