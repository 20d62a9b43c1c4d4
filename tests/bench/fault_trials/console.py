"""Checks what the console, `report` and the stream of events say of real nodes under faults.

    python3 deploy/run.py bench console [night] [stream] [graph] [picture] [access] [week] [--pictures FOLDER] [--keep]

night    providers die and hang until mail stops, a node is killed, and all restart: the stored times, and the mail
stream   clients that follow only the events during random faults, beside GetRoutes
graph    pictures with 3 and 12 nodes, light, dark and narrow, in which no labels may overlap
picture  console.png for the manual: three nodes whose links have all carried mail; `--pictures docs` replaces it
access   axe-core on each view, while a provider answers with HTML; it is installed with npm below .venv
week     the time to open the views after a week of a flapping host, beside a node of the last release

The exit code is 1 if a row misses its bar.
"""

import argparse
import contextlib
import functools
import itertools
import random
import smtplib
import sqlite3
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from collections import Counter
from pathlib import Path

import grpc
from playwright.sync_api import expect, sync_playwright

from smtp_edge.admin.client.outages import LINK
from smtp_edge.admin.outage_words import describe_harm, sort_by_harm
from smtp_edge.admin.wording import SAMPLES_MEASURED
from smtp_edge.base.monitoring.histogram import Histogram
from smtp_edge.core.queue.sql.finding import tallies
from smtp_edge.core.queue.statistics.outage_log import OutageLog, Sight, Topic
from smtp_edge.core.queue.statistics.outage_terms import Kind
from smtp_edge.testing.faults import Faults, HangRule, HostReply
from smtp_edge.testing.fixture.configured import ConfiguredCluster
from smtp_edge.testing.fixture.name_server import start_name_server
from smtp_edge.testing.fixture.values import DEFAULT_FILE, Request
from smtp_edge.testing.process import SOURCE_ROOT
from smtpmesh.admin.v1 import admin_pb2 as pb
from smtpmesh.admin.v1.admin_pb2_grpc import AdminStub
from tests.support.processes.browser import launch, list_overlaps
from tests.support.processes.provider_faults import send
from tests.support.processes.releases import RELEASES, from_release, unpack_release
from tests.support.simulation.mirror import Mirror, read_states

SETTINGS = """
smart_host = [{ name = "backup", host = "smtp.c.example", cost = 20 }]
route = [{ via = ["main", "second", "backup"] }]
"""
MARKUP = "<img src=x onerror=alert(1)><u>bold</u>"
PAUSED = Faults(replies=(HostReply(f"554 5.7.1 Sending paused for this account {MARKUP}", "dot"),))
HANGING = Faults(hangs=(HangRule(at="rcpt"),))
LOOKS = {"light": ("light", 1280), "dark": ("dark", 1280), "narrow": ("light", 390)}
VIEWS = (
    "overview",
    "outages",
    "providers",
    "provider?name=main",
    "charts",
    "routes",
    "nodes",
    "day",
    "queue",
    "search",
)
RATE_MPS = 3
WEEK_S = 7 * 86_400


class Trial(contextlib.ExitStack):
    """A cluster with three providers, its clients, its console and a browser."""

    def __init__(self, options, nodes=3):
        super().__init__()
        self.options = options
        folder = Path(self.enter_context(tempfile.TemporaryDirectory(prefix="sm-")), "cluster")
        self.cluster = ConfiguredCluster(
            folder, Request(DEFAULT_FILE, nodes, (), SETTINGS, {}, ()), start_name_server()
        )
        self.callback(self.cluster.close)

    def cut(self, node, provider):
        """Give one node a port for a provider at which nobody listens."""
        path = self.cluster.relays[node].config
        port = self.cluster.hosts[f"provider {provider}"].port
        path.write_text(path.read_text().replace(f"port = {port}", f"port = {self.cluster.take_port()}"))

    def start(self, rate_mps=RATE_MPS):
        """Start the nodes, and send mail to each in turn until the trial ends."""
        self.cluster.start()
        ended = threading.Event()
        addresses = itertools.cycle(next(iter(it.values())) for it in self.cluster.layout.listeners.values())

        def offer():
            while not ended.wait(1 / rate_mps):
                with contextlib.suppress(OSError, smtplib.SMTPException):
                    send(next(addresses))

        client = threading.Thread(target=offer)
        client.start()
        self.callback(client.join)
        self.callback(ended.set)

    def call(self, node):
        return AdminStub(self.enter_context(grpc.insecure_channel(self.cluster.relays[node].admin)))

    def open_console(self):
        config = self.cluster.relays["mx1"].config
        command = [sys.executable, "-m", "smtp_edge.cli", "web", "--config", config]
        console = self.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE, text=True))
        self.callback(console.terminate)
        self.page = launch(self.enter_context(sync_playwright())).new_page()
        self.page.on("pageerror", lambda error: print("a script has failed:", error.stack))
        self.page.goto(console.stdout.readline().strip())
        self.url = self.page.url
        if self.options.keep:
            self.callback(time.sleep, 3600)
            print(f"for an hour, or until Ctrl-C: {self.url} and smtpmesh report --config {config}", flush=True)

    def show(self, view, look="light"):
        """Load a view afresh, and return the seconds until it has its data."""
        scheme, width = LOOKS[look]
        self.page.goto("about:blank")
        self.page.emulate_media(color_scheme=scheme)
        self.page.set_viewport_size({"width": width, "height": 900})
        self.page.goto(f"{self.url}#/{view}")
        return self.page.evaluate("""async () => {
            const text = () => document.querySelector("main").textContent;
            while ((!text() || text().includes("Asking the nodes")) && performance.now() < 30000)
                await new Promise(done => setTimeout(done, 20));
            return performance.now() / 1000;
        }""")

    def photograph(self, name):
        self.page.screenshot(path=self.options.pictures / f"{name}.png", full_page=True)


def play_night(cluster):
    """Play four faults, of which the third stops all mail, and restart all nodes. Return the period of each fault."""
    time.sleep(20)
    died_at = cluster.kill("provider main")
    time.sleep(60)
    hung_at = time.time()
    cluster.set_faults("provider second", HANGING)
    time.sleep(30)
    stopped_at = cluster.kill("provider backup")
    time.sleep(25)
    cluster.restart("provider backup")
    truth = {"host:backup": (stopped_at, time.time())}
    time.sleep(25)
    cluster.set_faults("provider second", Faults())
    truth["host:second"] = hung_at, time.time()
    time.sleep(100)
    cluster.restart("provider main")
    truth["host:main"] = died_at, time.time()
    time.sleep(30)
    killed_at = cluster.kill("mx3")
    time.sleep(45)
    cluster.restart("mx3")
    truth["node:mx3"] = killed_at, time.time()
    for name in cluster.relays:
        time.sleep(10)
        cluster.stop_node(name)
        cluster.restart(name)
    time.sleep(10)
    return truth


def check_night(options):
    with Trial(options) as trial:
        trial.start()
        truth = play_night(trial.cluster)
        (options.pictures / "night-report.txt").write_text(trial.cluster.run_command("mx2", ["report"]).stdout)
        outages = trial.call("mx3").ListOutages(pb.ListOutagesRequest()).outages
        failures = [outage for outage in outages if outage.kind in (Kind.FAILURE, LINK)]
        yield sorted(outage.subject for outage in failures) == sorted(truth), f"{len(failures)} failures are listed"
        worst = sort_by_harm(outages)[0]
        yield worst.subject == "host:backup", f"the first entry is {worst.subject}: {describe_harm(worst)}"
        arrived = trial.cluster.read_new_mail()
        for outage in failures:
            since_s, until_s = truth.get(outage.subject, (0, 0))
            has_start = abs(outage.since_unix_s - since_s) <= 15
            has_end = -15 <= outage.until_unix_s - until_s <= outage.untested_s + 15
            stored = f"stored {outage.out_s:.0f} s, of which {outage.untested_s:.0f} s as untested"
            yield has_start and has_end, f"{outage.subject}: played {until_s - since_s:.0f} s, {stored}"
            if outage.subject == worst.subject:  # its mail leaves in the very second in which it ends
                offered = RATE_MPS * (until_s - since_s)
                is_near = abs(offered - outage.waiting_max) <= 15 * RATE_MPS
                yield is_near, f"{outage.subject}: {outage.waiting_max} told as waiting, {offered:.0f} offered"
                continue
            told = Counter({item.provider: item.recipients for item in outage.meanwhile})
            real = Counter(mail.provider for mail in arrived if outage.since_unix_s <= mail.at < outage.until_unix_s)
            error = (told - real).total() + (real - told).total()
            yield error <= 0.1 * real.total(), f"{outage.subject}: mail told {dict(told)}, arrived {dict(real)}"
        trial.open_console()
        for view in ("outages", "providers", "provider?name=main&range=hour", "charts?range=hour", "overview"):
            for look in LOOKS:
                trial.show(view, look)
                trial.photograph(f"night-{view.partition('?')[0]}-{look}")
                if view == "outages":
                    trial.page.screenshot(path=options.pictures / f"night-first-screen-{look}.png")
                    trial.page.locator(".outage summary").first.click()
                    serious = list_serious(trial.page)
                    yield not serious, f"{view}, {look}: serious findings of axe-core {serious}"


def follow(admin):
    table = admin.GetRoutes(pb.GetRoutesRequest())
    mirror = Mirror(table)

    def read():
        with contextlib.suppress(grpc.RpcError):
            for event in admin.WatchEvents(pb.WatchEventsRequest(kinds=["next-hop"], after=table.position)):
                mirror.apply(event)

    threading.Thread(target=read, daemon=True).start()
    return mirror


def play_fault(cluster, rng):
    host = rng.choice(["main", "main", "second"])
    process = rng.choice([f"provider {host}", "mx3"])
    match rng.randrange(3):
        case 0:
            (cluster.kill if cluster.is_running(process) else cluster.restart)(process)
        case 1:
            cluster.set_faults(f"provider {host}", rng.choice([PAUSED, HANGING, Faults()]))
        case 2:
            cluster.run_command("mx1", ["host", rng.choice(["drain", "undrain", "undrain"]), host])


def check_stream(options):
    """The client's states are copied before the table is read, because that call would bring the events up to date."""
    rng = random.Random(options.seed)
    with Trial(options) as trial:
        trial.start(6)
        mirrors = {admin: follow(admin) for admin in map(trial.call, ("mx1", "mx2"))}
        at_once = []
        soon = []
        for _ in range(30):
            play_fault(trial.cluster, rng)
            time.sleep(5)
            for admin, mirror in mirrors.items():
                known = dict(mirror.states)
                states = read_states(admin.GetRoutes(pb.GetRoutesRequest()))
                time.sleep(0.2)
                at_once.append(known == states)
                soon.append(states in (known, mirror.states))
        seen = [change.after for mirror in mirrors.values() for change in mirror.changes]
        counts = f"{sum(at_once)} of {len(soon)} equal before the call, {sum(soon)} right after it"
        yield all(soon), f"seed {options.seed}: {counts}; {len(seen)} events with {sorted(set(seen))}"


def check_graph(options):
    for count in (3, 12):
        with Trial(options, count) as trial:
            for number in range(3, count + 1, 6):
                trial.cut(f"mx{number}", "main")
            trial.start(12)
            trial.open_console()
            time.sleep(25)
            for look in LOOKS:
                trial.show("overview", look)
                graph = trial.page.get_by_role("region", name="Routing graph")
                expect(graph).to_contain_text("because its own link to main is down")
                trial.page.set_viewport_size({"width": LOOKS[look][1], "height": 2400})
                graph.screenshot(path=options.pictures / f"graph-{count}-{look}.png")
                overlaps = list_overlaps(trial.page)
                graph.get_by_role("button", name="mx3 to main").click()
                graph.screenshot(path=options.pictures / f"graph-{count}-{look}-selected.png")
                yield not overlaps, f"{count} nodes, {look}: {len(overlaps)} overlaps {' '.join(overlaps)}"


def use_link(cluster, node, hop):
    """Send enough mail from a node through one next hop for the link to have scores."""
    cluster.run_command(node, ["pin", "default", hop]).check_returncode()
    for _ in range(2 * SAMPLES_MEASURED):
        send(next(iter(cluster.layout.listeners[node].values())))
    time.sleep(1)
    cluster.run_command(node, ["unpin", "default"]).check_returncode()


def check_picture(options):
    with Trial(options) as trial:
        cluster = trial.cluster
        trial.cut("mx3", "main")
        trial.start(9)
        for node, hop in itertools.product(cluster.relays, ["second", "backup", *cluster.relays]):
            if hop != node:
                use_link(cluster, node, hop)
        time.sleep(30)  # until the rates show only the steady mail
        trial.open_console()
        trial.show("overview")
        time.sleep(10)
        graph = trial.page.get_by_role("region", name="Routing graph")
        expect(graph).to_contain_text("because its own link to main is down")
        trial.page.set_viewport_size({"width": LOOKS["light"][1], "height": 2400})
        graph.screenshot(path=options.pictures / "console.png")
        count = graph.inner_text().count("few samples")
        yield not count, f"{count} links have no scores"


@functools.cache
def fetch_axe():
    folder = SOURCE_ROOT / ".venv" / "peers" / "axe"
    subprocess.run(["npm", "install", "--silent", "--no-audit", "--prefix", folder, "axe-core@4.10"], check=True)
    return (folder / "node_modules" / "axe-core" / "axe.min.js").read_text()


def list_serious(page):
    """Return the serious findings of axe-core on a page."""
    page.evaluate(fetch_axe())
    found = page.evaluate("axe.run()")["violations"]
    return [(it["id"], it["nodes"][0]["html"]) for it in found if it["impact"] in ("serious", "critical")]


def check_access(options):
    with Trial(options) as trial:
        trial.cut("mx3", "second")
        trial.start(6)
        trial.cluster.set_faults("provider main", PAUSED)
        trial.open_console()
        time.sleep(15)
        page = trial.page
        for view, look in itertools.product(VIEWS, LOOKS):
            trial.show(view, look)
            if view == "overview":
                page.get_by_role("button", name="mx1 to main").click()
            if view in ("overview", "outages"):
                page.locator("main summary").first.click()
                trial.photograph(f"access-{view}-{look}")
            serious = list_serious(page)
            is_met = not serious and not page.locator("u, main img").count()
            texts = page.locator("main").inner_text().count(MARKUP)
            yield is_met, f"{view}, {look}: serious findings {serious}; the HTML is shown as text {texts} times"


def write_flapping_week(relay):
    """Store the outage log of a week with steady mail, in which `main` was down for 20 s of each minute."""
    delays = {("default", name): Histogram() for name in ("main", "second")}
    outage_log = OutageLog(delays)
    subjects = ("host:main", "host:second", "host:backup", "node:mx1", "node:mx2", "node:mx3")
    watched = {Topic(subject, Kind.WATCHED): Sight() for subject in subjects}
    failed = watched | {Topic("host:main", Kind.FAILURE): Sight("down", "Connection refused", ("default",))}
    pages = {}
    for at_s in range(int(time.time()) - WEEK_S, int(time.time()) - 60, 10):
        is_down = at_s % 60 < 20
        outage_log.record(failed if is_down else watched, at_s)
        delays["default", "second" if is_down else "main"].add(0.2)
        pages |= outage_log.pages
    (path,) = relay.data_dir.rglob("queue.db")
    with contextlib.closing(sqlite3.connect(path)) as database, database:
        tallies.save(
            database, None, {(page.start_s, f"{tallies.OUTAGE_LOG}week/{n}"): page for n, page in pages.items()}
        )


def check_week(options):
    with Trial(options) as trial:
        cluster = trial.cluster
        old = cluster.relays["mx3"].server
        old.command = from_release(unpack_release(RELEASES[-1]), old.command)
        old.is_forked = False
        trial.start()
        for name in cluster.relays:  # the last release gets these rows too, as after a downgrade
            cluster.stop_node(name)
            write_flapping_week(cluster.relays[name])
            cluster.restart(name)
        trial.open_console()
        time.sleep(10)
        print(
            f"a view without any history opens after {statistics.median(trial.show('nodes') for _ in range(5)):.2f} s"
        )
        for view in ("overview", "outages?range=week", "provider?name=main&range=week", "charts?range=week"):
            open_s = statistics.median(trial.show(view) for _ in range(5))
            text = trial.page.locator("main").inner_text()
            is_named = "records of mx3 are missing" in text or "mx3 is missing" in text
            trial.photograph(f"week-{view.partition('?')[0]}")
            yield open_s <= 1 and is_named, f"{view}: open after {open_s:.2f} s; names mx3 as missing: {is_named}"
        report = cluster.run_command("mx1", ["report", "--since=7d"])
        lines = [line for line in report.stdout.splitlines() if line.startswith(("  what  provider main", "What mx3"))]
        yield len(lines) == 2 and not report.returncode, f"report: {lines}"


PARTS = {
    "night": check_night,
    "stream": check_stream,
    "graph": check_graph,
    "picture": check_picture,
    "access": check_access,
    "week": check_week,
}


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("parts", nargs="*", default=list(PARTS))
    parser.add_argument("--pictures", type=Path, default=SOURCE_ROOT / "build" / "console")
    parser.add_argument("--keep", action="store_true", help="leave the cluster and its console running for an hour")
    parser.add_argument("--seed", type=int, default=1)
    options = parser.parse_args()
    options.pictures.mkdir(parents=True, exist_ok=True)
    missed = 0
    for part in options.parts:
        for is_met, text in PARTS[part](options):
            missed += not is_met
            print("met   " if is_met else "MISSED", text, flush=True)
    sys.exit(bool(missed))


if __name__ == "__main__":
    main()
