"""The page's server in front of a relay's admin service: who gets in, what it shows, what it orders."""

import asyncio
import json
import re
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest
from aiohttp import ClientSession

from smtp_edge.core.queue.queue_ids import QueueIds
from smtp_edge.tools.web import queries
from smtp_edge.tools.web.server import STATIC
from tests.unit.smtp_edge.admin.views import Served
from tests.unit.smtp_edge.cli.mail.queued_mail import put, state
from tests.unit.smtp_edge.core.queue.builders import build_new
from tests.unit.smtp_edge.tools.web.console_requests import ask

DRAIN = {"request": {}, "node": "relay-a"}


async def read_page(browser: ClientSession) -> dict[str, object]:
    """The first data that shows the cluster."""
    async with browser.get("events") as events, asyncio.timeout(30):
        async for line in events.content:
            if line.startswith(b"data: ") and "relays" in (page := json.loads(line[6:])):
                return page  # type: ignore[no-any-return]
    raise AssertionError("the stream ended")


@pytest.mark.parametrize(
    "path",
    ["/", "/main.js", "/events", "/forecast?down=a", "/?token=wrong", "/wrong/", "/wrong/events", "/?token=%C3%A9"],
)
async def test_nobody_gets_in_without_the_token(address: str, path: str) -> None:
    async with ClientSession(address) as stranger, stranger.get(path) as answer:
        assert answer.status == 403
        assert "smtpmesh web" not in await answer.text()  # the sandbox has this server too


@pytest.mark.parametrize("host", ["rebound.example.org", "a:b:c", "localhost:99999"])
async def test_another_name_for_this_machine_is_refused(browser: ClientSession, host: str) -> None:
    async with browser.get("main.js", headers={"Host": host}) as answer:
        assert answer.status == 403


async def test_a_real_cluster_has_no_calls_of_the_sandbox(browser: ClientSession) -> None:
    async with browser.get("sandbox/info") as read, browser.post("sandbox/reset", json={}) as changed:
        assert (read.status, changed.status) == (404, 403)
    assert not (await read_page(browser))["is_sandbox"]


async def test_the_page_shows_what_the_relay_says(browser: ClientSession, served: Served) -> None:
    page = await read_page(browser)
    assert page["cluster"] == served.view.identity.cluster
    assert page["seen_by"] == "relay-a"
    assert page["error"] == ""


@pytest.mark.slow
async def test_an_order_reaches_the_relay_and_its_refusal_the_page(browser: ClientSession, served: Served) -> None:
    await read_page(browser)
    drained = await ask(browser, "call/DrainNode", DRAIN)
    assert drained == {
        "answers": {"relay-a": {"node_name": "relay-a", "changed": True, "dependants": []}},
        "missing": [],
    }
    assert served.view.overrides.draining
    assert "nothing" in await ask(browser, "call/DrainHost", {"request": {"host": "nothing"}})


@pytest.mark.slow
@pytest.mark.parametrize(("kind", "name"), [("relay", "relay-a"), ("host", "a")])
async def test_the_short_form_of_a_drain_works(browser: ClientSession, served: Served, kind: str, name: str) -> None:
    before = served.view.overrides.orders
    for order in ("drain", "undrain"):
        assert (await ask(browser, "order", {"order": order, "kind": kind, "name": name}))["done"] == ["relay-a"]
        assert (served.view.overrides.orders == before) == (order == "undrain")
    assert "no " in await ask(browser, "order", {"order": "drain", "kind": kind, "name": "nothing"})


@pytest.mark.parametrize(("headers", "status"), [({"Origin": "null"}, 403), ({"Content-Type": "text/plain"}, 400)])
@pytest.mark.parametrize(("path", "order"), [("order", "drain"), ("sender", "stop")])
async def test_another_page_cannot_use_the_short_forms(browser, path, order, headers, status) -> None:
    body = {"order": order, "kind": "relay", "name": "relay-a", "dry_run": False}
    async with browser.post(path, json=body, headers=headers) as answer:
        assert answer.status == status


async def test_a_call_for_one_node_reaches_none_unless_the_node_is_named(
    browser: ClientSession, served: Served
) -> None:
    assert "no such node" in await ask(browser, "call/DrainNode", {"request": {}})
    assert not served.view.overrides.draining


async def test_a_call_that_is_not_listed_is_refused(browser: ClientSession) -> None:
    async with browser.post("call/ChangeQueue", json={"request": {"action": "remove", "all": True}}) as answer:
        assert answer.status == 403


@pytest.mark.parametrize("fields", [{"hots": "a"}, {"host": 3}, {"host": ["a"]}])
async def test_a_request_with_a_wrong_field_is_refused(browser: ClientSession, fields: dict[str, Any]) -> None:
    assert "not a valid request for DrainHost" in await ask(browser, "call/DrainHost", {"request": fields})


@pytest.mark.parametrize("body", [b"", b"[]", b'{"request": []}', b'{"request": {}, "nodes": ["relay-a"]}'])
async def test_a_malformed_order_is_refused(browser: ClientSession, body: bytes) -> None:
    async with browser.post("call/DrainNode", data=body, headers={"Content-Type": "application/json"}) as answer:
        assert answer.status == 400


async def test_the_token_is_in_no_cookie_that_other_servers_would_get(browser: ClientSession) -> None:
    async with browser.get("main.js") as answer:
        assert answer.content_type == "text/javascript"
    assert list(browser.cookie_jar) == []


@pytest.mark.parametrize(("origin", "status"), [("", 200), ("http://127.0.0.1:1", 403), ("null", 403)])
async def test_only_the_page_itself_may_give_orders(
    browser: ClientSession, address: str, served: Served, origin: str, status: int
) -> None:
    await read_page(browser)
    async with browser.post("call/DrainNode", json=DRAIN, headers={"Origin": origin or address}) as answer:
        assert answer.status == status
    assert bool(served.view.overrides.draining) == (status == 200)


@pytest.mark.parametrize("read_only", [True])
@pytest.mark.parametrize("path", ["call/DrainNode", "call/StopSender", "order", "sender", "stop", "count", "act"])
async def test_a_read_only_console_refuses_every_order(browser: ClientSession, served: Served, path: str) -> None:
    async with browser.post(path, json=DRAIN) as answer:
        assert answer.status == 403
    assert not served.view.overrides.draining


@pytest.mark.parametrize("read_only", [False, True])
async def test_the_console_shows_content_unless_it_is_read_only(
    browser: ClientSession, served: Served, read_only: bool
) -> None:
    await read_page(browser)
    async with browser.get("content", params={"node": "relay-a", "id": "none"}) as answer:
        assert ("without --read-only" if read_only else "is not in the queue") in await answer.text()


async def test_only_the_files_of_the_front_end_are_served(browser: ClientSession) -> None:
    for path, status in (("views/queue.js", 200), ("views", 404), ("..%2Fserver.py", 404)):
        async with browser.get(path) as answer:
            assert answer.status == status


def test_the_front_end_parses_no_text_as_markup_and_names_no_other_site() -> None:
    forbidden = re.compile(r"innerHTML|outerHTML|insertAdjacentHTML|DOMParser|https?://(?!www\.w3\.org/2000/svg)")
    assert [path.name for path in STATIC.rglob("*.*") if forbidden.search(path.read_text("utf-8"))] == []


@pytest.mark.slow
async def test_an_act_changes_only_what_was_counted_and_works_once(
    browser: ClientSession, served: Served, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("smtp_edge.admin.client.queue_changes.MESSAGES_MAX", 2)
    counted = [put(served).entry.queue_id for _ in range(3)]
    count = await ask(browser, "count", {"action": "hold", "filter": {}, "all": True})
    later = put(served).entry.queue_id
    assert (count["total"], state(served, counted[0])) == (3, "queued")
    assert (await ask(browser, "act", {"ticket": count["ticket"]}))["nodes"] == [{"name": "relay-a", "count": 3}]
    assert [state(served, queue_id) for queue_id in (*counted, later)] == ["held", "held", "held", "queued"]
    assert "no longer valid" in await ask(browser, "act", {"ticket": count["ticket"]})


@pytest.mark.slow
async def test_later_mail_with_an_old_id_is_left_alone(browser: ClientSession, served: Served) -> None:
    counted = put(served).entry.queue_id
    count = await ask(browser, "count", {"action": "hold", "filter": {}, "all": True})
    taken_over = build_new(queue_id=QueueIds("web").new(datetime.now(UTC) - timedelta(hours=1)))
    served.run(served.view.store.put(taken_over, claim=False))
    await ask(browser, "act", {"ticket": count["ticket"]})
    assert [state(served, queue_id) for queue_id in (counted, taken_over.entry.queue_id)] == ["held", "queued"]


@pytest.mark.slow
async def test_an_act_leaves_the_deliveries_of_a_message_that_the_filter_left_out(
    browser: ClientSession, served: Served
) -> None:
    put(served, "default", "partners")
    count = await ask(browser, "count", {"action": "hold", "filter": {"class": "partners"}})
    await ask(browser, "act", {"ticket": count["ticket"]})
    rows = (await ask(browser, "queue"))["rows"]
    assert [(row["class_id"], row["state"]) for row in rows] == [("default", "queued"), ("partners", "held")]


@pytest.mark.slow
async def test_mail_that_has_left_since_the_count_is_skipped(browser: ClientSession, served: Served) -> None:
    picked = {"relay-a": [f"{put(served).entry.queue_id}.0"]}
    first, second = [await ask(browser, "count", {"action": "remove", "filter": {}, "picked": picked}) for _ in "12"]
    assert (await ask(browser, "act", {"ticket": first["ticket"]}))["total"] == 1
    done = await ask(browser, "act", {"ticket": second["ticket"]})
    assert (done["verdict"], done["heading"]) == ("done", "0 deliveries removed")
    assert done["notes"] == ["1 delivery had left or changed since the count"]


@pytest.mark.slow
async def test_more_ticks_than_fit_in_one_request_are_counted(browser: ClientSession, served: Served) -> None:
    queue_ids = [put(served).entry.queue_id for _ in range(2)]
    picked = {"relay-a": [f"{queue_id}.{copy}" for queue_id in queue_ids for copy in range(600)]}
    assert (await ask(browser, "count", {"action": "hold", "filter": {}, "picked": picked}))["total"] == 2


async def test_an_empty_selection_never_means_all_mail(browser: ClientSession, served: Served) -> None:
    put(served)
    for fields in ({}, {"picked": {}}, {"picked": {"relay-a": []}, "all": True}):
        assert await ask(browser, "count", {"action": "remove", "filter": {"to": ""}} | fields) == "no mail is selected"


@pytest.mark.slow
async def test_the_pages_of_the_queue_list_each_delivery_once(
    browser: ClientSession, served: Served, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(queries, "PAGE_ROWS", 2)
    queue_ids = [put(served).entry.queue_id for _ in range(4)]
    first = await ask(browser, "queue")
    second = await ask(browser, f"queue?after={first['after']}")
    assert [row["queue_id"] for row in first["rows"] + second["rows"]] == queue_ids
    assert second["after"] == ""


async def test_a_recipient_narrows_the_routing_table_to_its_route(browser: ClientSession) -> None:
    (route,) = (await ask(browser, "routes?to=ann@partner.example"))["routes"]
    assert (route["class_id"], route["next_hops"][0]["label"]) == ("partners", "a")


async def test_the_counts_by_age_have_a_row_for_each_domain(browser: ClientSession, served: Served) -> None:
    for address in ("ann@a.example", "bob@b.example", "eve@b.example"):
        put(served, addresses=(address,))
    rows = (await ask(browser, "shape?by=recipient"))["rows"]
    assert [(row["name"], row["total"], row["counts"][0]) for row in rows] == [("b.example", 2, 2), ("a.example", 1, 1)]


@pytest.mark.parametrize(
    ("query", "reason"),
    [
        ("queue?state=lost", "there is no state 'lost'"),
        ("queue?older=soon", "'soon' is not a whole number"),
        ("queue?from=*.example.org", "use Search to look for *.example.org"),
        ("queue?from=shop*@example.org", "one whole address or domain"),
        ("queue?to=ann@", "one whole address or domain"),
        ("queue?node=nowhere", "no such node"),
        ("shape?by=colour", "there is no grouping 'colour'"),
        ("routes?to=not an address", "is not an address"),
        ("search?since=whenever&zone=../x", "whenever"),
    ],
)
async def test_a_bad_query_is_answered_with_the_reason(browser: ClientSession, query: str, reason: str) -> None:
    assert reason in await ask(browser, query)
