"""The console in a real browser, before three nodes that `init` and `join` have made. Only charts need the mouse."""

import re
import smtplib
import tempfile
from collections.abc import Iterator
from pathlib import Path
from urllib.parse import urljoin

import pytest
from playwright.sync_api import Locator, Page, expect, sync_playwright

from smtp_edge.config.load import load_configuration
from smtp_edge.tools.demo.cluster import Cluster, HostPlan
from smtp_edge.tools.web.charts import build_charts
from smtp_edge.tools.web.history import convert_outages
from smtpmesh.admin.v1 import admin_pb2 as pb
from tests.e2e.support.joined_cluster import NAMES, JoinedCluster
from tests.support.processes.browser import CHROMIUM, launch, list_crossings, list_overlaps
from tests.support.processes.scene import wait_until

PATIENCE_MS = 30_000
TABS_MAX = 80
POSITION_PRECEDING = 2
"""The bit with which the DOM says that an element comes before another."""
MARKUP = "<img src=x onerror=alert(1)><u>bold</u>"
PROVIDER = "provider?name=127.0.0.1"
OF_MAIL = ("search", "queue", "queue?by=sender", "senders", "charts", "day")
VIEWS = ("overview", "outages", *OF_MAIL, "routes", "providers", "nodes", PROVIDER)
SET_ASIDE = """const parse = JSON.parse;
JSON.parse = text => parse(text, (key, value) => (key === "is_set_aside" ? true : value));"""
"""A script that marks every provider as set aside, for which real canaries would need a minute."""

pytestmark = pytest.mark.skipif(CHROMIUM is None, reason="needs Debian's chromium")


@pytest.fixture(scope="module")
def cluster() -> Iterator[JoinedCluster]:
    """The cluster of all tests. Each test uses addresses of its own, and the last one kills a node."""
    with tempfile.TemporaryDirectory(prefix="sm-") as folder:
        cluster = JoinedCluster(Path(folder))
        try:
            cluster.start()
            yield cluster
        finally:
            cluster.stop()


@pytest.fixture(scope="module")
def window(cluster: JoinedCluster) -> Iterator[Page]:
    with sync_playwright() as playwright:
        browser = launch(playwright)
        window = browser.new_page()
        window.set_default_timeout(PATIENCE_MS)
        expect.set_options(timeout=PATIENCE_MS)
        window.goto(cluster.open_console())
        yield window
        browser.close()


@pytest.fixture
def page(window: Page) -> Iterator[Page]:
    """The browser's page. A mistake in a script or a violation of the Content-Security-Policy fails the test."""
    mistakes = list[str]()
    window.on("pageerror", lambda error: mistakes.append(str(error)))
    window.on("console", lambda message: mistakes.append(message.text) if message.type == "error" else None)
    yield window
    assert mistakes == []


def open_tab(page: Page) -> Page:
    """Open a further page in the browser of `page`."""
    assert page.context.browser is not None
    return page.context.browser.new_page()


def show(page: Page, view: str) -> Locator:
    """Open a view by its address, wait for its data, and return its content."""
    page.evaluate(
        """view => new Promise(done => {
            if (location.hash === `#/${view}`) return done();
            addEventListener("hashchange", () => done(), { once: true });
            location.hash = `#/${view}`;
        })""",
        view,
    )
    expect(page.locator("main")).not_to_contain_text("Asking the nodes")
    return page.locator("main")


def show_orders(page: Page) -> Locator:
    """Open the view of the nodes, and return the rows of the standing orders."""
    return show(page, "nodes").get_by_role("region", name="Standing orders").locator("tbody tr")


def press(page: Page, target: Locator, key: str = "Enter") -> None:
    """Move the focus to an element with the Tab key, and press a key there."""
    expect(target).to_be_visible()
    for _ in range(TABS_MAX):
        position = target.evaluate("element => document.activeElement.compareDocumentPosition(element)")
        if position == 0:
            page.keyboard.press(key)
            return
        page.keyboard.press("Shift+Tab" if position & POSITION_PRECEDING else "Tab")
    raise AssertionError(f"the Tab key does not reach {target}")


def confirm(page: Page, verb: str, result: str) -> None:
    dialog = page.get_by_role("dialog")
    press(page, dialog.get_by_role("button", name=verb, exact=True))
    expect(dialog).to_contain_text(result)
    page.keyboard.press("Escape")


def find(page: Page, text: str) -> None:
    """Search from the bar at the top, and open the first message. The history is written in batches, so ask again."""
    result = page.locator("main tbody a").filter(has_text=text).first

    def search() -> bool:
        page.keyboard.press("/")
        page.keyboard.press("Control+a")
        with page.expect_response(re.compile("/search")) as answer:
            page.keyboard.type(f"{text}\n")
        return bool(answer.value.json()["result"]["messages"])

    wait_until(search, 30, f"the search finds {text}")
    press(page, result)


def test_a_message_that_crossed_two_relays_is_found_with_its_timeline(cluster: JoinedCluster, page: Page) -> None:
    cluster.run("pin", "default", "mx2", "--config", "mx1/node.toml")
    cluster.send("mx1", "shop@example.org", "ann@crossing.example", "Your order")
    wait_until(lambda: "ann@crossing.example" in cluster.host.delivered, 30, "the message is delivered")
    pin = re.compile(r"default is pinned to mx2single nodesmx1.*\d:\d\d.*by .*\d:\d\d")
    expect(show_orders(page)).to_have_text([pin])
    cluster.run("unpin", "default", "--config", "mx1/node.toml")
    expect(page.get_by_role("region", name="Standing orders")).to_have_count(0)
    find(page, "ann@crossing.example")
    timeline = page.get_by_role("region", name="Timeline")
    expect(timeline).to_contain_text("mx1 → mx2 → 127.0.0.1")
    expect(timeline).to_contain_text(re.compile("Accepted.*Passed on to mx2.*Delivered to 127.0.0.1.*250 2.0.0"))
    page.reload()
    expect(page.locator("main")).to_contain_text("Your order")


def test_a_waiting_message_says_why_and_markup_stays_text_in_every_view(cluster: JoinedCluster, page: Page) -> None:
    cluster.host.replies["full.example"] = f"452 4.2.2 mailbox full {MARKUP}"
    cluster.send("mx3", '"<u>eve</u>"@example.org', '"<u>bob</u>"@full.example', MARKUP)
    queue = show(page, "queue?to=full.example")
    expect(queue).to_contain_text(f"mailbox full {MARKUP}")
    expect(page.locator("u, main img")).to_have_count(0)
    press(page, queue.get_by_role("link", name='"<u>bob</u>"@full.example'))
    expect(page.get_by_role("region", name="Why it waits at mx3")).to_contain_text(f"mailbox full {MARKUP}")
    expect(page.get_by_role("heading", name=MARKUP)).to_be_visible()
    expect(page.locator("u, main img")).to_have_count(0)
    for view in VIEWS:
        show(page, view)
        expect(page.locator("u, main img, main .notices .notice")).to_have_count(0)


def test_a_search_shows_the_fate_of_the_recipient_that_it_names(cluster: JoinedCluster, page: Page) -> None:
    cluster.host.replies["typo.example"] = "550 5.1.1 no such user"
    recipients = [*(f"member{number}@club.example" for number in range(29)), "anm@typo.example"]
    with cluster.connect("mx1") as client:
        client.sendmail("", recipients, "Subject: Minutes\r\n\r\n")
    wait_until(lambda: recipients[24] in cluster.host.delivered, 30, "the message is delivered")
    find(page, recipients[24])
    fates = page.get_by_role("region", name="Recipients")
    expect(fates.locator("tbody tr", has_text="delivered")).to_contain_text(re.compile("^member24@.* and 9 others"))
    row = show(page, f"search?q={recipients[24]}").locator("tbody tr")
    expect(row).to_contain_text(re.compile("^member24@club.example and 29 more.*deliveredothers: 1 bounced"))
    expect(row).not_to_contain_text("550")


def test_refused_mail_is_found(cluster: JoinedCluster, page: Page) -> None:
    with cluster.connect("mx2") as client, pytest.raises(smtplib.SMTPRecipientsRefused):
        client.sendmail("typo@refused.example", ["nobody@example..net"], "Subject: Hello\r\n\r\n")

    def is_listed() -> bool:
        show(page, "nodes")
        return "from typo@refused.example" in show(page, "search?status=refused").inner_text()

    wait_until(is_listed, 30, "the refusal is listed")


def test_an_act_changes_what_was_counted_and_a_refresh_keeps_the_input(cluster: JoinedCluster, page: Page) -> None:
    cluster.host.replies["later.example"] = "452 4.2.2 mailbox full"
    for name in NAMES:
        cluster.send(name, "news@example.org", f"{name}@later.example")
    queue = show(page, "queue?to=later.example")
    expect(queue.locator("tbody .badge")).to_have_text(["deferred"] * 3)

    box, sender = queue.get_by_label("Select the message to mx2@later.example"), queue.get_by_label("Sender")
    press(page, box, "Space")
    press(page, sender, "x")
    cluster.send("mx1", "news@example.org", "fourth@later.example")
    expect(queue.locator("tbody .badge")).to_have_text(["deferred"] * 4)
    expect(box).to_be_checked()
    expect(sender).to_be_focused()
    expect(sender).to_have_value("x")

    queue.get_by_role("link", name="mx1@later.example").select_text()
    expect(page.get_by_role("banner")).to_contain_text("paused")
    assert page.evaluate("getSelection().toString()") == "mx1@later.example"

    press(page, queue.get_by_role("button", name="Remove"))
    confirm(page, "Remove 1", "1 delivery removed")
    sender.fill("")
    press(page, queue.get_by_role("button", name="Hold"))
    expect(page.get_by_role("dialog")).to_contain_text("Hold 3 deliveries?")
    cluster.send("mx2", "news@example.org", "uncounted@later.example")
    confirm(page, "Hold 3", "3 deliveries held")
    expect(queue.locator("tbody .badge")).to_have_text(["held", "held", "held", "deferred"])


def test_a_sender_is_stopped_everywhere_and_resumed(cluster: JoinedCluster, page: Page) -> None:
    senders = show(page, "senders")
    press(page, senders.get_by_role("textbox"), "End")
    page.keyboard.type("leak@example.org\n")
    confirm(page, "Stop", "leak@example.org is stopped")
    stop = re.compile(r"leak@example.org is stoppedthe clustermx1, mx2, mx3.*\d:\d\d.*by .*it is undone")
    expect(show_orders(page)).to_have_text([stop])
    show(page, "senders")
    recipients = {f"{name}@victim.example" for name in NAMES}
    for name in NAMES:
        cluster.send(name, "leak@example.org", f"{name}@victim.example")
    expect(page.get_by_role("region", name="Stopped senders").get_by_role("link")).to_have_text("3")
    assert recipients.isdisjoint(cluster.host.delivered)
    press(page, page.get_by_role("region", name="Stopped senders").get_by_role("button", name="Resume"))
    expect(page.get_by_role("dialog")).to_contain_text("would release 3 deliveries")
    confirm(page, "Resume", "3 deliveries released")
    wait_until(lambda: recipients <= set(cluster.host.delivered), 30, "the released mail is delivered")


def test_a_message_that_was_opened_for_one_recipient_changes_only_that_one(cluster: JoinedCluster, page: Page) -> None:
    cluster.host.replies |= {"quota.example": "452 4.2.2 over quota", "busy.example": "450 4.2.1 mailbox is busy"}
    with cluster.connect("mx1") as client:
        client.sendmail("trio@example.org", ["ann@quota.example", "bob@busy.example", "eve@busy.example"], "\r\n")
    queue = show(page, "queue?from=trio@example.org")
    expect(queue).to_contain_text(re.compile("ann@quota.example: .*over quota.*bob@busy.example and 1 more: .*is busy"))
    press(page, queue.get_by_role("button", name="Remove"))
    expect(page.get_by_role("dialog")).to_contain_text("Remove 1 delivery to 3 recipients?")
    page.keyboard.press("Escape")
    expect(page.get_by_role("dialog")).to_be_hidden()

    find(page, "bob@busy.example")
    wait = page.get_by_role("region", name="Why it waits at mx1")
    expect(wait).to_contain_text("mailbox is busy")
    expect(wait).not_to_contain_text("over quota")
    press(page, wait.get_by_role("button", name="Remove for 1 recipient"))
    confirm(page, "Remove 1", "1 delivery removed")
    queue = show(page, "queue?from=trio@example.org")
    expect(queue).to_contain_text(re.compile("ann@quota.example: .*eve@busy.example: "))
    expect(queue).not_to_contain_text("bob@")

    assert page.request.post(urljoin(page.url, "stop"), data={"order": "stop", "name": "trio@example.org"}).ok
    stops = show(page, "senders").get_by_role("region", name="Stopped senders")
    press(page, stops.get_by_role("button", name="Remove mail"))
    confirm(page, "Remove mail", "1 delivery removed")
    press(page, stops.get_by_role("button", name="Resume"))
    confirm(page, "Resume", "0 deliveries released")


TIERED = """
[[smart_host]]
name = "cheap"
host = "127.0.0.1"
port = {port}
limits = ["1/second"]
[[smart_host]]
name = "dear"
host = "127.0.0.1"
port = {port}
cost = 10
[[route]]
name = "tiered"
domains = ["tiered.example"]
via = ["cheap", "dear"]
overflow_after_s = 0.5
"""


def test_tiers_and_the_overflow_of_each_provider_are_shown(cluster: JoinedCluster, page: Page) -> None:
    for name in NAMES:
        path = cluster.machines.folder / name / "node.toml"
        path.write_text(path.read_text() + TIERED.format(port=load_configuration(path)[0].smart_host[0].port))
    cluster.run("reload", "--everywhere", "--config", "mx1/node.toml")
    show(page, "routes")
    route = page.get_by_role("region", name="Route tiered")
    expect(route).to_contain_text("tier 2 (dear; cost 10) stands by.Mail overflows to tier 2 when it would wait")
    expect(page.get_by_role("columnheader", name="Tier")).to_have_count(1)
    for _ in range(40):
        cluster.send("mx1", "shop@example.org", "ann@tiered.example")
    wait_until(lambda: cluster.host.delivered.count("ann@tiered.example") == 40, 60, "the mail is delivered")
    dear = show(page, "providers").get_by_role("row").filter(has_text="dear")
    expect(dear).to_contain_text(re.compile(r"\d as overflow"))
    expect(show(page, "provider?name=cheap").get_by_role("region", name="Quotas and rates")).to_contain_text("1/second")
    show(page, "overview").get_by_role("combobox", name="Route").select_option("tiered")
    expect(page.get_by_role("group", name="Tier 2")).to_contain_text("dear")


def test_the_keyboard_selects_a_link_of_the_graph_and_no_labels_overlap(page: Page) -> None:
    label = show(page, "overview").get_by_role("button", name="mx2 to mx3")
    press(page, label)
    panel = page.get_by_role("region", name="Selected link")
    expect(panel).to_contain_text(
        re.compile(r"mx2 → mx3.*Connects(\d+%|few samples).*Reliability.*Length\d.*news\d+ s")
    )
    for width in (360, 1280):
        page.set_viewport_size({"width": width, "height": 720})
        assert list_overlaps(page) == list_crossings(page) == []
    press(page, panel.get_by_role("button", name="Close"))
    expect(panel).to_have_count(0)
    expect(label).to_be_focused()


def test_no_line_of_a_mesh_crosses_a_box(page: Page) -> None:
    def draw_as_mesh(route) -> None:
        """Put the nodes in a row, so that lines lead back, and past a column."""
        answer = route.fetch().json()
        answer["result"]["columns"] = [[name] for name in NAMES]
        route.fulfill(json=answer)

    with open_tab(page) as tab:
        tab.route("**/graph?*", draw_as_mesh)
        tab.goto(page.url.partition("#")[0])
        columns = tab.locator(".graph .column")
        expect(columns).to_have_count(len(NAMES))
        for width, place_count in ((1280, len(NAMES)), (390, 1)):
            tab.set_viewport_size({"width": width, "height": 720})
            tab.evaluate("new Promise(done => requestAnimationFrame(() => requestAnimationFrame(done)))")
            assert len(set(columns.evaluate_all("all => all.map(column => column.offsetLeft)"))) == place_count
            assert list_overlaps(tab) == list_crossings(tab) == []
        tab.unroute_all(behavior="ignoreErrors")


def test_a_script_stops_and_resumes_a_sender_by_the_short_form(cluster: JoinedCluster, page: Page) -> None:
    def give(order: str, *, dry_run: bool = False) -> object:
        body = {"order": order, "name": "script@example.org", "dry_run": dry_run}
        return page.request.post(page.url.partition("#")[0] + "sender", data=body).json()["result"]

    nothing = {"name": "script@example.org", "deliveries": 0, "still_held": 0, "missing": []}
    assert give("release") == give("stop") == nothing
    cluster.send("mx2", "script@example.org", "ann@script.example")
    assert give("resume", dry_run=True) == give("resume") == nothing | {"deliveries": 1}


def click_bar(page: Page, chart: str, index: int, count: int) -> None:
    bars = page.get_by_role("img", name=chart).locator(".u-over")
    bars.click(position={"x": (index + 0.5) / count * bars.evaluate("element => element.clientWidth"), "y": 20})


def test_late_mail_at_a_spare_is_blamed_on_the_provider_that_hung(page: Page) -> None:
    counts = [[0, 9]] * 2 + [[0, 5, 0, 0, 4], [0, 9]]
    points = [pb.SeriesPoint(provider="spare", period=period, delay_counts=some) for period, some in enumerate(counts)]
    starts_s = range(1_772_366_400, 1_772_366_400 + 4 * 3600, 3600)
    hang = pb.Outage(subject="host:main", kind="failure", since_unix_s=starts_s[2], until_unix_s=starts_s[2] + 60)
    hang.faults.add(state="hanging")
    charts = build_charts(points, starts_s, ["main"]) | convert_outages(pb.ListOutagesResponse(outages=[hang]))
    assert page.context.browser is not None
    with page.context.browser.new_page() as tab:
        tab.route("**/charts?*", lambda route: route.fulfill(json={"result": charts}))
        tab.goto(page.url.partition("#")[0] + "#/charts")
        expect(tab.get_by_role("link", name="Late mail while main failed: ")).to_be_visible()
        expect(tab.get_by_role("link", name="Hung: ")).to_have_count(1)
        expect(tab.get_by_role("link", name="Slow: ")).to_have_count(0)


def test_a_click_on_a_slow_period_asks_for_the_mail_that_was_slower_than_usual(page: Page) -> None:
    counts = [[0, 9]] * 2 + [[0, 5, 0, 0, 4]] * 2 + [[0, 9]]
    points = [pb.SeriesPoint(provider="b", period=period, delay_counts=some) for period, some in enumerate(counts)]
    charts = build_charts(points, range(1_772_366_400, 1_772_366_400 + 5 * 3600, 3600))
    assert page.context.browser is not None
    with page.context.browser.new_page(timezone_id="Asia/Kolkata") as tab:
        tab.route("**/charts?*", lambda route: route.fulfill(json={"result": charts}))
        tab.goto(page.url.partition("#")[0] + "#/charts")
        whole = tab.get_by_role("link", name="Slow: 1 Mar, 19:30\N{EN DASH}21:30").get_attribute("href")
        click_bar(tab, "Delay of b", 2, 5)
        fields = {
            "Provider": "b",
            "Since": "2026-03-01 19:30+05:30",
            "Until": "2026-03-01 20:29+05:30",
            "Slower": "0.3",
        }
        for label, value in fields.items():
            expect(tab.get_by_label(label)).to_have_value(value)
        assert tab.evaluate("location.hash").replace("20%3A29", "21%3A29") == whole


def test_a_chart_keeps_its_element_and_a_begun_click_when_its_data_or_size_changes(page: Page) -> None:
    point = pb.SeriesPoint(provider="b", period=0, delay_counts=[0, 9])

    def answer(route) -> None:
        route.fulfill(json={"result": build_charts([point], range(1_772_366_400, 1_772_366_400 + 3600, 3600))})

    with open_tab(page) as tab:
        tab.route("**/charts?*", answer)
        tab.goto(page.url.partition("#")[0] + "#/charts")
        chart = tab.get_by_role("img", name="Delay of b")
        bars = chart.locator(".u-over").element_handle()
        width = bars.evaluate("element => element.clientWidth")
        tab.set_viewport_size({"width": 1200, "height": 720})
        expect(chart.locator(".u-over")).not_to_have_js_property("clientWidth", width)
        assert 0 < bars.evaluate("element => element.clientWidth") < width
        bars.hover()
        tab.mouse.down()
        expect(chart).to_contain_text("9 delivered")
        point.delay_counts[1] = 12
        tab.evaluate("dispatchEvent(new Event('refresh'))")
        expect(chart).to_contain_text("12 delivered")
        bars.hover(position={"x": 20, "y": 20})  # a hand seldom keeps still during a click
        tab.mouse.up()
        expect(tab.get_by_label("Provider")).to_have_value("b")


def test_a_click_on_a_bar_lists_its_mail(cluster: JoinedCluster, page: Page) -> None:
    cluster.host.replies["late.example"] = "452 4.2.2 mailbox full"
    cluster.send("mx2", "shop@example.org", "ann@late.example")
    expect(show(page, "queue?to=late.example").locator("tbody .badge")).to_have_text("deferred")
    del cluster.host.replies["late.example"]
    cluster.run("queue", "retry", "--domain", "late.example", "--config", "mx2/node.toml")
    expect(page.locator("main tbody .badge")).to_have_count(0)
    for heading, figure in (("Failures", "failed"), ("Volume", "delivered")):
        with page.expect_response(re.compile("/charts")) as answer:
            show(page, "charts?range=day")
        periods = answer.value.json()["result"]["providers"][0]["periods"]
        index = max(number for number, it in enumerate(periods) if it[figure])
        click_bar(page, f"{heading} of 127.0.0.1", index, len(periods))
        expect(page.get_by_label("Provider")).to_have_value("127.0.0.1")
        row = page.get_by_role("row").filter(has_text="ann@late.example")
        expect(row.locator("[data-title=Delay]")).to_have_text(re.compile(r"^[\d.]+ m?s$"))


def test_an_outage_shows_its_cause_first_and_draws_the_failed_links(folder: Path, page: Page) -> None:
    """The demo's console asks each relay at its own socket, and so must remember whose socket has fallen silent."""
    with Cluster(folder, relays=("A", "B"), hosts=(HostPlan("S"),)) as demo, open_tab(page) as tab:
        demo.start()
        tab.goto(demo.open_page())
        expect(tab.locator("graph-wires g:not(.failed)")).to_have_count(4)
        expect(tab.get_by_role("region", name="Findings")).to_contain_text("Healthy")
        demo.kill("smart host S")
        for relay in demo.relays.values():
            with smtplib.SMTP(*relay.smtp, "client.example.org", timeout=30) as client:
                for _ in range(5):
                    client.sendmail("shop@example.org", ["ann@example.net"], "Subject: Hello\r\n\r\n")
        expect(tab.locator("graph-wires g.failed")).to_have_count(2)
        expect(tab.locator("main h2").first).to_have_text("Provider down: s")
        expect(show(tab, "queue")).to_contain_text("Provider down: s. Mail of the route default has no way out.")
        expect(show(tab, "outages")).to_contain_text(re.compile("Provider s has been down.*seen by relay-a, relay-b"))
        expect(tab.locator(".outage summary").first).to_contain_text("Mail stopped")
        tab.get_by_role("region", name="Timeline").locator("rect.stopped").click()
        expect(tab.get_by_text("seen by relay-a, relay-b")).to_be_visible()
        expect(show(tab, "charts").locator(".shade")).to_have_text("outage")
        expect(show(tab, "routes").get_by_text("takes no mail", exact=True)).to_be_visible()
        demo.kill("relay B")
        expect(show(tab, "overview").get_by_role("status")).to_contain_text("relay-b is missing: no answer from")
        expect(tab.get_by_role("heading", name="Node unreachable")).to_have_text(["Node unreachable: relay-b"])
        expect(tab.get_by_text("has no way out")).to_have_count(1)
        tab.set_viewport_size({"width": 360, "height": 800})
        assert tab.locator(".stop .gist").evaluate("cause => cause.scrollWidth <= cause.clientWidth")


def test_a_link_that_is_down_names_its_node_and_an_empty_day_is_not_claimed_beside_a_rate(page: Page) -> None:
    texts = page.evaluate("""async () => {
      const { showWorst } = await import("./findings.js");
      const { dayChart } = await import("./drawings.js");
      const finding = { cause: "link-down", subject: "ses", level: "critical", nodes: ["mx2"], waiting: 0 };
      const shown = [showWorst({ findings: [finding], stops: [] }), dayChart({ periods: [], missing: [] }, true)];
      return shown.map(item => JSON.stringify(item));
    }""")
    assert "Link down: from mx2 to ses" in texts[0]
    assert "is being counted" in texts[1]


def test_a_host_that_is_set_aside_has_a_button_that_brings_it_back(page: Page) -> None:
    orders = []
    with open_tab(page) as tab:
        tab.on("request", lambda request: orders.append(request.url) if "UndrainHost" in request.url else None)
        tab.add_init_script(SET_ASIDE)
        tab.goto(page.url)
        press(tab, show(tab, PROVIDER).get_by_role("button", name="Use again").first)
        expect(tab.get_by_role("dialog")).to_contain_text("Its canaries have not arrived.")
        confirm(tab, "Use again", "may get mail again")
    assert len(orders) == 1


def test_every_view_and_a_drain_name_a_dead_node(cluster: JoinedCluster, page: Page) -> None:
    cluster.nodes["mx3"].kill()
    for view in VIEWS:
        expect(show(page, view).get_by_role("status")).to_contain_text("mx3 is missing")
    press(page, page.get_by_role("button", name="Drain: 127.0.0.1"))
    confirm(page, "Drain", "Done on mx1 and mx2.Not reached, and told by the other nodes when they reach it: mx3.")
    expect(page.get_by_role("region", name="127.0.0.1")).to_contain_text("draining")
    expect(show_orders(page)).to_contain_text(["127.0.0.1 is drainedthe clustermx1, mx2"])
    overview = show(page, "overview")
    expect(overview.get_by_role("region", name="Findings")).to_contain_text("Node unreachable: mx3")
    expect(overview.locator("summary", has_text="Node unreachable").locator(".preview")).not_to_contain_text("mx3")
    expect(overview.get_by_role("region", name="Outages")).to_contain_text("mx3 has been unreachable")

    cluster.run("node", "forget", "mx3", "--config", "mx1/node.toml")
    for view in ("charts", "search", "day"):
        expect(show(page, view).get_by_role("status")).to_contain_text("Some history is missing.The mail of mx3 from")
    assert "The history of mx3 from" in cluster.run("report", "--config", "mx1/node.toml")
