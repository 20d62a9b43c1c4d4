"""`send --via` and `notify test` at a real node, with the real Apprise."""

import http.server
import json
import threading

import pytest

from smtp_edge.tools.demo.cluster import Cluster
from tests.support.processes.operator_commands import ask, edit
from tests.support.servers.keeper import Keeper

AUTHOR = '[dsn]\nauthor = "Shop <app@demo.test>"\n'
SECRET = "s3cr3t-t0ken"


class Chat(http.server.BaseHTTPRequestHandler):
    """Answers with the status with which its path begins, and repeats the path."""

    def do_POST(self):
        self.server.posted.append(json.loads(self.rfile.read(int(self.headers["Content-Length"]))))
        self.send_response(int(self.path[1:4]), self.path)
        self.end_headers()

    def log_message(self, *_):
        pass


@pytest.fixture
def chat():
    with http.server.HTTPServer(("127.0.0.1", 0), Chat) as server:
        server.posted = []
        thread = threading.Thread(target=server.serve_forever, args=(0.05,))
        thread.start()
        yield server
        server.shutdown()
        thread.join()


@pytest.fixture
def scene(folder):
    with Keeper() as main, Keeper() as spare:
        spare.refuse_data = lambda _data: "550 5.7.1 sender not verified"
        external = {"main": main.port, "spare": spare.port}
        with Cluster(folder / "c", relays=("A",), hosts=(), external=external, settings=AUTHOR) as cluster:
            cluster.start()
            yield cluster.relays["relay A"], main, spare


def test_via_tests_one_host_and_leaves_no_trace(scene):
    relay, main, spare = scene
    for _ in range(6):
        refused = ask(relay, "send", "ann@demo.test", "--via", "spare")
        assert (refused.exit_code, refused.stdout.partition(": ")[2]) == (1, "550 5.7.1 sender not verified\n")
    spare.refuse_data = lambda _data: "451 4.3.0 later"
    assert ask(relay, "send", "ann@demo.test", "--via", "spare").exit_code == 75
    assert "it has: main, spare" in ask(relay, "send", "ann@demo.test", "--via", "other").stderr
    assert "is not an address" in ask(relay, "send", "ann lee", "--via", "main").stderr
    assert main.messages == []
    assert "the queue is empty" in ask(relay, "queue").stdout
    assert ask(relay, "health").exit_code == 0

    assert ask(relay, "host", "drain", "main").exit_code == 0
    assert ask(relay, "send", "ann@demo.test", "bob@demo.test", "--via", "main").exit_code == 0
    (kept,) = main.messages
    assert (kept.sender, kept.recipients) == ("app@demo.test", ["ann@demo.test", "bob@demo.test"])
    assert [row.split()[0] for row in ask(relay, "host", "list").stdout.splitlines() if " ago" in row] == ["main"]

    waited = ask(relay, "send", "ann@demo.test", "--wait", "--timeout", "0.1s")
    assert waited.exit_code == 75
    assert "gave up waiting after 0.1 s" in waited.stderr


def test_via_reaches_a_host_that_is_a_sink(scene, folder):
    relay, *_ = scene
    (folder / "mail/demo.test/ann").mkdir(parents=True)
    sink = f'[[sink]]\nname = "store"\nuse = "maildir"\nwith = {{ root = "{folder}/mail" }}\n'
    edit(relay, AUTHOR, f'{AUTHOR}{sink}[[smart_host]]\nname = "store"\nsink = "store"\n')
    reloaded = ask(relay, "reload")
    assert reloaded.exit_code == 0, reloaded.output
    assert "store accepted" in ask(relay, "send", "ann@demo.test", "--via", "store").output
    assert len(list(folder.glob("mail/**/new/*"))) == 1


def test_a_notice_reaches_each_target_and_a_failure_shows_without_the_url(scene, chat, folder):
    relay, main, _ = scene
    assert "nobody is told" in ask(relay, "notify", "test").stderr
    urls = [f"json://127.0.0.1:{chat.server_port}/{status}/{SECRET}\n" for status in (200, 500)]
    (folder / "urls").write_text("".join(urls))
    edit(relay, AUTHOR, f'{AUTHOR}[notify]\nto = "ops@demo.test"\nurls_file = "{folder}/urls"\n')
    assert ask(relay, "reload").exit_code == 0
    tested = ask(relay, "notify", "test")
    assert tested.exit_code == 1
    assert tested.stdout.splitlines() == [
        "sent to line 1 of notify.urls_file",
        "not sent to line 2 of notify.urls_file: the service answers with HTTP status 500",
        "sent to the mailbox notify.to",
    ]
    assert "Mail now leaves through main and spare." in chat.posted[0]["message"]
    (letter,) = main.named(b"Subject: smtpmesh TEST")
    assert (letter.sender, letter.recipients) == ("app@demo.test", ["ops@demo.test"])
    health = ask(relay, "health").output
    assert "notify-fails" in health

    (folder / "urls").write_text(f"unheard-of://{SECRET}\n")
    checked = ask(relay, "check-config").output
    assert "line 1 of notify.urls_file: Apprise does not understand this URL" in checked
    assert ask(relay, "reload").exit_code == 0
    assert ask(relay, "health").exit_code == 0
    assert SECRET not in health + checked + relay.server.log.read_text()
