"""A real mlmmj gets its mail from the `exec` sink, and sends to the members by a smart host."""

import email
import smtplib

import pytest

from smtp_edge.tools.demo.cluster import Cluster
from tests.support.processes.scene import wait_until
from tests.support.servers.keeper import Keeper

pytestmark = pytest.mark.peer("mlmmj-receive")

FOLDERS = "incoming queue/discarded archive subconf bounce control requeue subscribers.d digesters.d nomailsubs.d"
SETTINGS = """\
[[sink]]
name = "news"
use = "exec"
with = {{ mode = "deliver", command = ["/usr/bin/mlmmj-receive", "-F", "-L", "{folder}"] }}
[[smart_host]]
name = "news"
sink = "news"
[[route]]
name = "news"
domains = ["lists.test"]
via = ["news"]
"""


def make_list(folder, port):
    for name in FOLDERS.split():
        (folder / name).mkdir(parents=True)
    (folder / "text").symlink_to("/usr/share/mlmmj/text.skel/en")
    control = {"listaddress": "news@lists.test", "relayhost": "127.0.0.1", "smtpport": port, "smtphelo": "lists.test"}
    for name, value in control.items():
        (folder / "control" / name).write_text(f"{value}\n")


def test_a_person_joins_and_posts(folder):
    settings = SETTINGS.format(folder=folder / "news")
    with (
        Keeper() as host,
        Cluster(folder / "c", relays=("A",), hosts=(), external={"out": host.port}, settings=settings) as cluster,
    ):

        def exchange(to):
            count = len(host.messages)
            with smtplib.SMTP(*cluster.relays["relay A"].smtp, timeout=20) as client:
                client.sendmail("ann@demo.test", to, f"From: ann@demo.test\nTo: {to}\nSubject: hello\n\nIt is me.\n")
            wait_until(lambda: len(host.messages) > count, 30, f"the answer of {to}")
            return email.message_from_bytes(host.messages[count].data)

        make_list(folder / "news", host.port)
        cluster.start()
        exchange(exchange("news+subscribe@lists.test")["Reply-To"])
        assert exchange("news@lists.test").get_payload().strip() == "It is me."
