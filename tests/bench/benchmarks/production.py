"""Measures the path of real mail beside Postfix: stored, signed, counted for its sender and reported by events.

    python3 deploy/run.py bench production [--cases stored,dkim,all] [--messages 3000] [--rounds 3] [--folder FOLDER]
    python3 deploy/run.py bench production --cases large,huge,largest --release [--attachment]
    python3 deploy/run.py bench production --cases waiting:100000,waiting:1000000
    python3 deploy/run.py bench production --cases all,large --counts --release

Twenty clients send messages of 4 KiB. The time runs until the next hop has all of them and, where events are on, the
endpoint has one event for each. Processor time is that of all processes of a relay. The relays take turns within each
round, and each case is compared with the tuned Postfix of the same round. With `--release`, the last release or another
commit takes part too, and `--workers 1,2` runs each with these numbers of workers. Needs root, Postfix and OpenDKIM.
With `--counts` nothing is timed: callgrind counts the instructions of one worker, to which one client sends.

The body is ASCII text, unless the case has HTML. `--attachment` replaces that text with a short one in UTF-8 and a file
in base64. Such mail and the HTML have to be converted to 7 bits before they are signed, which Postfix does not do.
In `equal` and `seven`, both relays sign the same bytes.

    case       smtpmesh, without cut-through                          Postfix
    stored     nothing else                                           nothing else
    limit      a sender limit                                         nothing else
    events     delivery events                                        nothing else
    dkim       the `dkim` sink, with RSA of 2,048 bits                OpenDKIM
    all        all three                                              OpenDKIM
    batches    all three, with the events in arrays                   OpenDKIM
    table      all three, and a transport table names the next hop    OpenDKIM
    tls        all three, and clients use STARTTLS and AUTH           OpenDKIM and STARTTLS, without AUTH
    text       all three, with a third as many messages of 65 KiB     OpenDKIM
    html       as `text`, but indented HTML in 8 bit                  OpenDKIM
    equal      as `html`, but only signed, with `convert = false`     OpenDKIM
    seven      as `html`, but it arrives as quoted-printable          OpenDKIM
    line       as `html`, but in one long line                        OpenDKIM
    raw        as `html`, but submitted by HTTP as a whole message    as `html`
    json       as `html`, but submitted by HTTP as JSON               as `html`
    small      as `stored`, but submitted by HTTP as JSON             as `stored`
    large      all three, with a tenth as many messages of 200 KiB    OpenDKIM
    huge       all three, with a fiftieth as many messages of 5 MB    OpenDKIM
    largest    all three, and each client sends one message of 25 MB  OpenDKIM
    down       all three, and the endpoint is down for the whole run  OpenDKIM
    waiting:N  all three, while N messages wait for a dead next hop   OpenDKIM, with an empty queue

During `huge`, a further client sends small messages one after the other, each on a new connection. The table has the
99th percentile of the time until the relay has accepted one.

The queue for `waiting:N` is filled once, and takes 1.5 KB for each message. A node then classifies and indexes it, as
if the mail had arrived there. Each round works on a copy.
"""

import argparse
import asyncio
import base64
import contextlib
import http.server
import os
import re
import shutil
import smtplib
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path

from smtp_edge.core.queue.classify import ROUTES_FILE
from smtp_edge.core.queue.entry import DeliveryState
from tests.bench.benchmarks import queue
from tests.bench.lab.figures import percentile, spread, table
from tests.bench.lab.relays import callgrind, ground, load, mail, own, postfix
from tests.bench.lab.relays.contender import Contender, Place, RelayError
from tests.bench.lab.relays.ground import Ground
from tests.bench.lab.relays.load import KIB, LoadError, Mix, Sink
from tests.bench.lab.relays.process import PORT, SINK_PORT, Relay
from tests.conftest import find_command
from tests.support.processes.releases import RELEASES

MILTER_PORT, ENDPOINT_PORT, DEAD_PORT = 2527, 2528, 2529
HTTP_PORT = 2530
USER, PASSWORD = "app", "bench"
WARM_COUNT = 200
SETTLE_S = 2.0
"""A node is timed no sooner than this after its start, because its first check of the DKIM record imports dnspython."""
STALL_S = 60.0
COUNTED = 200
"""The messages of 4 KiB whose instructions are counted."""
LOOK_S, LOOKS_MAX, IDLE_SHARE = 6.0, 150, 0.1
SMALL_PAUSE_S = 0.02
DKIM = """
[[sink]]
use = "dkim"
priority = 32767
with = {{ domain = "example.org", selector = "s", key = "{files}/dkim.pem" }}
"""
DKIM_UNCONVERTED = DKIM.replace(" }}", ", convert = false }}")
LIMIT = """
[[sender_limit]]
by = "sender"
limits = ["1000000 recipients/day"]
"""
TABLE = """
[[sink]]
use = "transport"
with = {{ tables = ["inline:{{example.net=smtp:[sink]}}"], hosts = {{ "[sink]" = "sink" }} }}
"""
EVENTS = """
[events]
url = "http://127.0.0.1:{endpoint}/events"
secret_file = "{files}/events.secret"
"""
BATCHES = f"{EVENTS}batch_max = 50\n"
EVENT_ID = re.compile(r'"id": ?"(msg_\w+)"')
HTTP_LISTENER = f"""
[[listener]]
name = "api"
protocol = "http"
listen = "127.0.0.1:{HTTP_PORT}"
allow_networks = ["127.0.0.0/8"]
"""
DEAD_ROUTE = f"""
[[smart_host]]
name = "dead"
host = "127.0.0.1"
port = {DEAD_PORT}

[[route]]
name = "dead"
domains = ["*.dead.example"]
via = ["dead"]
"""
OPENDKIM = f"""\
Mode s
Domain example.org
Selector s
KeyFile {{files}}/dkim.pem
RequireSafeKeys no
Canonicalization relaxed/relaxed
Socket inet:{MILTER_PORT}@127.0.0.1
"""


@dataclass(frozen=True, slots=True)
class Case:
    """The sections that smtpmesh has in its configuration, and the mail that it gets."""

    sections: tuple[str, ...] = (DKIM, LIMIT, EVENTS)
    mix: Mix = Mix(4 * KIB)  # noqa: RUF009  (it is frozen)
    endpoint: int = ENDPOINT_PORT
    waiting: int = 0
    divisor: int = 1
    """The case sends this many times fewer messages than `--messages`, but at least one for each client."""
    small_mail: bool = False
    """Whether a further client sends small messages meanwhile."""
    build: Callable[[int], str] = mail.build_text
    """Builds what the clients send."""
    media_type: str = ""
    """The type of the clients' HTTP requests, or empty if they use SMTP."""
    sessions: int = load.SESSIONS
    cut_through: bool = False

    @property
    def signs(self) -> bool:
        """Whether mail gets a DKIM signature."""
        return DKIM in self.sections or DKIM_UNCONVERTED in self.sections

    def choose_release(self, release: str | None) -> str | None:
        """Return the commit to run beside this checkout, or None if it is 0.14.0 and the case needs `batch_max`."""
        return None if release == RELEASES[-1] and BATCHES in self.sections else release

    @property
    def rival(self) -> Case:
        """The case that Postfix runs for comparison."""
        by_smtp = self
        if self.media_type:
            by_smtp = Case() if self.build is mail.build_json_text else HTML
        return replace(by_smtp, sections=(DKIM,) if self.signs else (), endpoint=ENDPOINT_PORT, waiting=0)


HTML = Case(mix=Mix(65 * KIB), divisor=3, build=mail.build_html)
CASES = {
    "stored": Case(()),
    "limit": Case((LIMIT,)),
    "events": Case((EVENTS,)),
    "dkim": Case((DKIM,)),
    "all": Case(),
    "batches": Case((DKIM, LIMIT, BATCHES)),
    "table": Case((DKIM, LIMIT, EVENTS, TABLE)),
    "tls": Case(mix=Mix(4 * KIB, tls=True)),
    "text": replace(HTML, build=mail.build_text),
    "html": HTML,
    "equal": replace(HTML, sections=(DKIM_UNCONVERTED,)),
    "seven": replace(HTML, build=mail.build_encoded_html),
    "line": replace(HTML, build=mail.build_long_line),
    "raw": replace(HTML, media_type="message/rfc822"),
    "json": replace(HTML, media_type="application/json", build=mail.build_json),
    "small": Case((), media_type="application/json", build=mail.build_json_text),
    "large": Case(mix=Mix(200 * KIB), divisor=10),
    "huge": Case(mix=Mix(5_000_000), divisor=50, small_mail=True),
    "largest": Case(mix=Mix(25_000_000), divisor=1_000_000),
    "down": Case(endpoint=DEAD_PORT),
}


@dataclass(frozen=True, slots=True)
class Figures:
    """The result of one run."""

    rate: float
    processor_ms: float
    loop_ms: float | None
    """The part of `processor_ms` that a node spends on its event loop, which bounds the rate of one worker."""
    memory_mb: float
    idle_mb: float
    small_p99_ms: float | None


class Endpoint(http.server.ThreadingHTTPServer):
    """Accepts delivery events, and keeps the id of each."""

    request_queue_size = 100

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", ENDPOINT_PORT), _Handler)
        self.ids: set[str] = set()

    def handle_error(self, *_: object) -> None:
        """Ignore the connections that end with their relay."""

    def wait(self, count: int) -> None:
        """Wait until so many events have arrived. Raises LoadError."""
        deadline = time.monotonic() + STALL_S
        while len(self.ids) < count:
            if time.monotonic() > deadline:
                raise LoadError(f"{len(self.ids)} of {count} events arrived")
            time.sleep(load.POLL_S)


class _Handler(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    server: Endpoint

    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers["Content-Length"]))
        self.server.ids.update(EVENT_ID.findall(body.decode()))
        self.wfile.write(b"HTTP/1.1 204 No Content\r\n\r\n")


def main() -> None:
    """Run the cases, and print a table."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--cases", type=parse_cases, default=CASES)
    parser.add_argument("--messages", type=int, default=3000)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--folder", type=Path, help="a folder on the disk that is to hold the queues")
    parser.add_argument("--workers", type=own.parse_workers, default=[1], help="such as 1,2")
    parser.add_argument("--release", nargs="?", const=RELEASES[-1], metavar="COMMIT", help="run the last release too")
    parser.add_argument("--attachment", action="store_true", help="send 8-bit text with a file instead of ASCII text")
    parser.add_argument("--counts", action="store_true", help="count instructions instead of time; needs valgrind")
    arguments = parser.parse_args()
    cases = dict(arguments.cases)
    for name, case in cases.items():
        if arguments.attachment and case.build is mail.build_text:
            cases[name] = replace(case, build=mail.build_attachment)
    ground.enter()
    if reason := load.missing() or ("" if find_command("opendkim") else "needs opendkim (apt-get install opendkim)"):
        sys.exit(reason)
    try:
        with ground.folders(arguments.folder) as place, serving(place) as endpoint:
            for case in cases.values():
                if case.waiting:
                    prepare_waiting(case, place)
            if arguments.counts:
                count_instructions(cases, arguments.release, place, endpoint)
                return
            rounds = [play_round(cases, arguments, place, endpoint) for _ in range(arguments.rounds)]
    except (RelayError, LoadError) as error:
        sys.exit(str(error))
    print(show_rounds(rounds))


def show_rounds(rounds: list[dict[str, dict[str, Figures]]]) -> str:
    """Return a table with a row for each case and relay. The last column compares rates within each round."""
    heading = "case, relay, messages/s, processor ms, loop ms, peak MiB, above idle, small p99 ms, times Postfix"
    rows = [heading.split(", ")]
    for name, relays in rounds[0].items():
        theirs = [results[name]["Postfix"] for results in rounds]
        for relay in relays:
            runs = [results[name][relay] for results in rounds]
            row = [name, relay, spread([it.rate for it in runs], digits=0 if runs[0].rate > 100 else 1)]
            row += [spread([it.processor_ms for it in runs])]
            row += [spread([it.loop_ms for it in runs if it.loop_ms is not None])]
            row += [spread([it.memory_mb for it in runs], digits=0)]
            row += [spread([it.memory_mb - it.idle_mb for it in runs], digits=0)]
            row += [spread([it.small_p99_ms for it in runs if it.small_p99_ms is not None], digits=0)]
            ratios = [one.rate / other.rate for one, other in zip(runs, theirs, strict=True) if one is not other]
            rows.append([*row, spread(ratios)])
    return table(rows)


def parse_cases(text: str) -> dict[str, Case]:
    """Return the cases of a list such as `stored,waiting:1000`. Raises ValueError."""
    return {name: CASES.get(name) or Case(waiting=int(name.removeprefix("waiting:"))) for name in text.split(",")}


@contextlib.contextmanager
def serving(place: Ground) -> Iterator[Endpoint]:
    """Write the key and the secrets that the relays need, and run the endpoint."""
    subprocess.run(["openssl", "genrsa", "-out", place.memory / "dkim.pem", "2048"], check=True, capture_output=True)
    hashed = subprocess.check_output([*own.COMMAND, "hash-password"], input=PASSWORD, text=True, env=own.environment())
    secrets = {"events.secret": f"whsec_{base64.b64encode(os.urandom(32)).decode()}", "users": f"{USER}:{hashed}"}
    for name, text in secrets.items():
        (place.memory / name).touch(0o600)
        (place.memory / name).write_text(text)
    with Endpoint() as endpoint:
        threading.Thread(target=endpoint.serve_forever, daemon=True).start()
        try:
            yield endpoint
        finally:
            endpoint.shutdown()


def play_round(
    cases: dict[str, Case], arguments: argparse.Namespace, place: Ground, endpoint: Endpoint
) -> dict[str, dict[str, Figures]]:
    """Return the figures of each relay for each case."""
    count = arguments.messages
    rivals: dict[Case, Figures] = {}
    results = {}
    for name, case in cases.items():
        if case.rival not in rivals:
            rivals[case.rival] = measure(build_postfix(case, place), case.rival, count, place, endpoint)
        release = case.choose_release(arguments.release)
        nodes = own.list_versions(partial(build_node, case, place), arguments.workers, release)
        results[name] = {node.name: measure(node, case, count, place, endpoint) for node in nodes}
        results[name]["Postfix"] = rivals[case.rival]
    return results


def measure(contender: Contender, case: Case, count: int, place: Ground, endpoint: Endpoint) -> Figures:
    """Start a relay, warm it up, and time the messages."""
    count, warm_count = max(load.SESSIONS, count // case.divisor), max(1, WARM_COUNT // case.divisor)
    endpoint.ids.clear()
    (place.memory / "message").write_text(case.build(case.mix.size_bytes), encoding="utf-8")
    with load.sink(SINK_PORT, place.memory) as sink, Relay(contender, place.disk / "relay", tls=case.mix.tls) as relay:
        login, idle_mb = "" if contender.yardstick else f"{USER}:{PASSWORD}", relay.memory_mb()
        settled_at = time.monotonic() + (0 if contender.yardstick else SETTLE_S)
        send_through(case, warm_count, login, place, sink, endpoint)
        time.sleep(max(0.0, settled_at - time.monotonic()))
        loop_s = relay.loop_s()
        spent_s, began = relay.spent_s(), time.monotonic()
        small_s = send_through(case, count, login, place, sink, endpoint)
        rate, processor_ms = count / (time.monotonic() - began), 1000 * (relay.spent_s() - spent_s) / count
        loop_ms = None if contender.yardstick else 1000 * (relay.loop_s() - loop_s) / count
        small_p99_ms = 1000 * percentile(small_s, 0.99) if small_s else None
        return Figures(rate, processor_ms, loop_ms, relay.peak_mb(), idle_mb, small_p99_ms)


def count_instructions(cases: dict[str, Case], release: str | None, place: Ground, endpoint: Endpoint) -> None:
    """Print the instructions of all threads of a node for a message of each case."""
    login = f"{USER}:{PASSWORD}"
    for name, timed in cases.items():
        case = replace(timed, sessions=1, small_mail=False)  # with more, the sizes of batches would vary
        count = max(1, COUNTED // case.divisor)
        (place.memory / "message").write_text(case.build(case.mix.size_bytes), encoding="utf-8")
        for node in own.list_versions(partial(build_node, case, place), [1], case.choose_release(release)):
            endpoint.ids.clear()
            relay = Relay(callgrind.trace(node), place.disk / "relay", tls=case.mix.tls, start_s=callgrind.START_S)
            with load.sink(SINK_PORT, place.memory) as sink, relay:
                send = partial(send_through, case, login=login, place=place, sink=sink, endpoint=endpoint)
                print(f"{name}, {node.name}: {callgrind.measure(relay, send, count)}", flush=True)


def submit(case: Case, count: int, login: str, message: Path) -> None:
    """Send a file so many times, and wait for the replies. Clients use `login` only under TLS. Raises LoadError."""
    if case.media_type:
        load.post(HTTP_PORT, message.read_bytes(), case.media_type, count, case.sessions)
    else:
        load.send(PORT, case.mix, count, case.sessions, ["--login", login] if case.mix.tls else ["-F", str(message)])


def send_through(case: Case, count: int, login: str, place: Ground, sink: Sink, endpoint: Endpoint) -> list[float]:
    """Send messages, and wait for them and their events. Raises LoadError.

    Return the seconds that each small message took meanwhile, if the case has any.
    """
    before = sink.count()
    with ThreadPoolExecutor(1) as pool:
        sending, small_s = pool.submit(submit, case, count, login, place.memory / "message"), []
        while case.small_mail and not wait([sending], SMALL_PAUSE_S).done:
            small_s.append(time_small_message())
        sending.result()
    wanted = before + count + len(small_s)
    if (arrived := sink.wait(wanted, STALL_S)) < wanted:
        raise LoadError(f"{arrived} of {wanted} messages arrived")
    if {EVENTS, BATCHES} & set(case.sections) and case.endpoint == ENDPOINT_PORT:
        endpoint.wait(wanted)
    return small_s


def time_small_message() -> float:
    """Connect and send a message of 4 KiB. Return the seconds until the relay has accepted it."""
    message, began = mail.build_text(4 * KIB), time.monotonic()
    with smtplib.SMTP("127.0.0.1", PORT, "client.example.org", STALL_S) as client:
        client.sendmail("sender@example.org", "reader@example.net", message)
        return time.monotonic() - began


# -- the relays --------------------------------------------------------------------------------------------------------


def build_node(case: Case, place: Ground, workers: int = 1) -> Contender:
    """Return smtpmesh as a case configures it."""
    sections = "".join(case.sections).format(files=place.memory, endpoint=case.endpoint)
    no_dns = '[dns]\nservers = ["127.0.0.1:1"]\n'  # the DKIM record is looked up, and the last release lacks check_dkim
    more = f"{no_dns}[queue]\ncut_through = {str(case.cut_through).lower()}\nentries_max = 10_000_000\n{sections}"

    def prepare(where: Place) -> list[str]:
        command = own.prepare_node(where, workers=workers, more=more)
        path = Path(command[-1])
        text = path.read_text()
        if case.mix.tls:
            login = f'auth_users = "{place.memory}/users"\nauth_required = true\n'
            text = text.replace("[[listener]]\n", f"[[listener]]\n{login}")
        if case.media_type:
            text += HTTP_LISTENER
        if case.waiting:
            text = text.replace("[[route]]", f"{DEAD_ROUTE}\n[[route]]")
            shutil.copytree(place.disk / f"waiting-{case.waiting}", path.parent / "data", dirs_exist_ok=True)
            os.sync()
        path.write_text(text)
        return command

    return Contender("smtpmesh", lambda: "", prepare, listeners=workers)


def prepare_waiting(case: Case, place: Ground) -> None:
    """Fill a queue, and run a node on it until that has nothing left to catch up on. Raises RelayError."""
    kept = place.disk / f"waiting-{case.waiting}"
    asyncio.run(fill(kept / "queue", case.waiting))
    with Relay(build_node(case, place), place.disk / "relay") as relay:
        shutil.rmtree(kept / "queue")
        for _ in range(LOOKS_MAX):
            spent_s = relay.spent_s()
            time.sleep(LOOK_S)
            if relay.spent_s() - spent_s < IDLE_SHARE * LOOK_S:
                break
        else:
            raise RelayError(f"a node with {case.waiting} waiting messages does not become idle")
    for name in ("queue", ROUTES_FILE):
        shutil.move(relay.folder / "n/data" / name, kept / name)


async def fill(folder: Path, count: int) -> None:
    """Make a queue with messages for the dead next hop, whose retries are spread over the coming four hours."""
    store, began_at, numbers = queue.open_store(folder), datetime.now(UTC), iter(range(count))
    await store.open()

    async def put() -> None:
        for number in numbers:
            new, due_at = queue.build(number, 100, "dead"), began_at + timedelta(hours=4 * number / count)
            deferred = new.deliveries[0].but(state=DeliveryState.DEFERRED, next_attempt_at=due_at)
            await store.put(replace(new, deliveries=(deferred,)), claim=False)

    await asyncio.gather(*(put() for _ in range(queue.AT_ONCE)))
    await store.close()


def build_postfix(case: Case, place: Ground) -> Contender:
    """Return the tuned Postfix, with OpenDKIM if the case signs mail."""
    if not case.signs:
        return postfix.TUNED_POSTFIX
    settings = {**postfix.TUNED, "smtpd_milters": f"inet:127.0.0.1:{MILTER_PORT}", "message_size_limit": "52428800"}

    def prepare(where: Place) -> list[str]:
        (where.folder / "dkim.conf").write_text(OPENDKIM.format(files=place.memory))
        command = postfix.prepare(where, settings)
        milter = f"setpriv --pdeathsig KILL {find_command('opendkim')} -f -x dkim.conf"
        listens = f"grep -q ':{MILTER_PORT:04X} 00000000:0000 0A' /proc/net/tcp"
        return ["sh", "-c", f'{milter} & until {listens}; do sleep 0.1; done; exec "$@"', "sh", *command]

    return replace(postfix.TUNED_POSTFIX, prepare=prepare)


if __name__ == "__main__":
    main()
