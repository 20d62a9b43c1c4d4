"""The commands of docs/getting-started.md, as printed, on three machines that are sets of namespaces."""

import re
import smtplib
import socket
import ssl
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.support.parts.dkimpy import is_signed
from tests.support.processes.namespaces import Halves, call_inside, unavailable
from tests.support.processes.page_servers import APPLICATION, ROOT, STRANGER, WAIT_S, Machine, Site
from tests.support.processes.scene import wait_until

pytestmark = pytest.mark.peer("ip", "unshare", "nsenter", "setpriv", "openssl")
PAGE = (ROOT / "docs" / "getting-started.md").read_text("utf-8")
SERVERS = {"mx1": "192.0.2.11", "mx2": "192.0.2.12", "mx3": "192.0.2.13"}


@pytest.fixture
def site(folder: Path) -> Iterator[Site]:
    if reason := unavailable():
        pytest.skip(reason)
    with Halves([*SERVERS, "outside"]) as network, ExitStack() as stack:
        yield Site(SERVERS, folder, network, stack)


def try_loopback_and_drain(machine: Machine, space: str) -> None:
    """Check that a node gives up 127.0.0.1 while it is drained, and stays drained until it has the port again."""
    assert machine.run("smtpmesh node drain")[0] == 0
    with call_inside(space, lambda: socket.create_server(("127.0.0.1", 25))):
        code, output = machine.run("smtpmesh node undrain")
    assert code != 0
    assert "the node stays drained: listener smtp: cannot listen on 127.0.0.1:25: the port is in use" in output
    assert machine.run("smtpmesh node undrain") == (0, "mx2 accepts mail again\n")
    call_inside(space, lambda: smtplib.SMTP("127.0.0.1", 25, "app.example.org", WAIT_S)).quit()


def test_the_page_leads_from_nothing_to_signed_mail_through_two_providers_on_three_nodes(site: Site) -> None:
    _install, *blocks = re.findall(r"(?ms)^```(console|toml)\n(.*?)^```", PAGE.replace("\\\n", ""))
    configuration = site.machines["mx1"].root / "etc/smtpmesh"
    for language, block in blocks:
        if language == "console":
            site.follow(block)
        else:
            shared = configuration / "cluster.toml"
            shared.write_text(f"{shared.read_text()}\n{block}")
    assert sorted(len(provider.envelopes) for provider in site.providers.values()) == [1, 2]
    assert [name for name in re.findall(r"`(\S+\.password)`", PAGE) if not (configuration / name).exists()] == []

    tls = ssl.create_default_context(cafile=configuration / "tls.pem")
    tls.check_hostname = False  # the client dials each address instead of the name
    for server in SERVERS.values():
        site.submit(APPLICATION, server)
        site.submit(STRANGER, server, tls)
        with pytest.raises(smtplib.SMTPRecipientsRefused, match="relaying denied"):
            site.submit(STRANGER, server)
    try_loopback_and_drain(site.machines["mx2"], site.network.space("mx2"))
    wait_until(lambda: len(site.list_delivered()) == 9, WAIT_S, "all mail is delivered")
    records = {name.rstrip("."): "".join(re.findall(r'"(.*?)"', value)) for name, value in site.zone.items()}
    assert [is_signed(message, records) for message in site.list_delivered()] == [True] * 9
