"""Runs the manual's examples of built-in sinks in pairs. Each does its job, or `check-config` names the conflict.

The sinks come from the registry, so a new one fails here until it has an example and an entry in `JOBS`.
"""

import contextlib
import re
import shutil
import socketserver
import sqlite3
import tomllib
from dataclasses import replace
from itertools import permutations
from pkgutil import resolve_name
from types import SimpleNamespace

import pytest

from smtp_edge.config.settings import SinkSettings
from smtp_edge.setup.sink_conflicts import find_conflicts
from smtp_edge.sinks.api import Sink
from smtp_edge.sinks.engine.loading import BUILT_IN, load_sinks
from smtp_edge.sinks.testing import CLIENT, ask
from tests.e2e.support.sink_servers import Application, Filter, NoNames, Scanner, serve
from tests.repository.pages import BLOCKS
from tests.unit.smtp_edge.sinks.signatures import dkim_key, verifies

__all__ = ["dkim_key"]
EXAMPLES = [block.text for block in BLOCKS if block.page in ("builtin-sinks", "checks")]
MAIL = b"From: sue@example.org\r\nReply-To: root@web1.internal\r\nUser-Agent: x\r\nSubject: hi\r\n\r\nHello.\r\n"
OUTSIDE = "cy@example.com"
FILES = {
    "clients": "203.0.113.0/24 REJECT\n",
    "hook.auth": "Bearer 0123456789abcdef\n",
    "judge": "#!/bin/sh\ncat > /dev/null\necho 'X-Judged: yes'\n",
    "recipients": "ann@example.org\nmaildir@example.org\nsql@example.org\n",
    "srs.secret": "0123456789abcdef0123456789abcdef\n",
    "transport": "gone.example error:5.1.2 no such domain\n",
}


def list_sinks(*methods):
    classes = {name: resolve_name(path) for name, path in BUILT_IN.items() if name != "dkim"}
    return [name for name, kind in classes.items() if any(getattr(kind, it) is not getattr(Sink, it) for it in methods)]


def find_example(use, offset=0):
    """Return the first example of a sink, or a block that follows it."""
    return next(EXAMPLES[number + offset] for number, text in enumerate(EXAMPLES) if f'use = "{use}"' in text)


class Pair:
    """Some examples, which all apply to one listener, and use the test's files and servers."""

    def __init__(self, places, *names):
        text = re.sub(r"listener=\w+", "listener=test", "".join(map(find_example, names)))
        for theirs, ours in places.items():
            text = text.replace(theirs, ours)
        tables = tomllib.loads(text)["sink"]
        self.sections = tuple(SinkSettings(with_=table.pop("with"), **table) for table in tables)

    async def send(self, *recipients, sender="sue@example.org", **client):
        configured_sinks = load_sinks(self.sections)
        client = replace(CLIENT, **client)
        return await ask(
            configured_sinks, MAIL, sender=sender, recipients=recipients, client=client, with_expansion=True
        )

    async def expand(self, recipient, **more):
        outcome = await self.send(recipient, **more)
        assert outcome.recipients == (recipient,)
        return dict(outcome.expanded)[recipient]

    async def refuses(self, recipient, **more):
        return (await self.send(recipient, **more)).reply.startswith("5")

    def has_named_conflict(self):
        configured_sinks = load_sinks(self.sections)
        conflicts = find_conflicts(configured_sinks, SimpleNamespace(sink=self.sections, smart_host=(), route=()))
        return any(all(configured.name in conflict for configured in configured_sinks) for conflict in conflicts)


def adds(text):
    async def job(pair):
        assert text in (await pair.send(OUTSIDE)).content

    return job


def knows(mailbox):
    async def job(pair):
        assert (await pair.send(mailbox, "nobody@example.org")).recipients == (mailbox,)

    return job


async def aliases(pair):
    assert (await pair.expand("sales@example.org")).recipients == ("ann@example.org", "postmaster@example.org")
    assert (await pair.expand("anybody@example.net")).recipients == ("postmaster@example.org",)


async def archive(pair):
    assert (await pair.send(OUTSIDE)).recipients == (OUTSIDE, "archive@vault.example.org")


async def header_checks(pair):
    assert b"root@web1.internal\r\nSubject" in (await pair.send(OUTSIDE)).content


async def lists(pair):
    assert (await pair.expand("talk-owner@lists.example.org")).recipients == ("ann@example.org",)
    assert await pair.refuses("nobody@lists.example.org")


async def ratelimit(pair):
    assert len((await pair.send(*(f"{number}@example.com" for number in range(5)), user="sue")).recipients) == 3


async def restrictions(pair):
    for recipient in ("ann@example.org", "sales@example.org", "talk@lists.example.org"):
        assert await pair.refuses(recipient, address="203.0.113.1")


async def rewrite(pair):
    assert (await pair.send(OUTSIDE, sender="root@web1.internal")).sender == "noreply@example.org"
    assert (await pair.send("ann@web1.internal")).recipients == ("ann@example.org",)


async def srs(pair):
    issued = (await pair.send("ann@example.org", sender=OUTSIDE)).sender
    assert (await pair.expand(issued, sender="")).recipients == (OUTSIDE,)
    assert await pair.refuses(issued.replace("=cy@", "=dee@"), sender="")


async def transport(pair):
    assert await pair.refuses("ann@gone.example")


JOBS = {
    **{job.__name__: job for job in (aliases, archive, header_checks, lists, ratelimit, restrictions, rewrite, srs)},
    "authres": adds(b"Authentication-Results"),
    "clamav": adds(b"X-Virus-Status"),
    "disclaimer": adds(b"Example Ltd"),
    "exec": adds(b"X-Judged"),
    "maildir": knows("maildir@example.org"),
    "milter": adds(b"X-Milter"),
    "mtahooks": adds(b"X-Hook"),
    "recipients": knows("ann@example.org"),
    "sql": knows("sql@example.org"),
    "transport": transport,
}


@pytest.fixture(scope="module")
def places(tmp_path_factory, dkim_key):
    """Provide what replaces the paths and servers of the examples. Two settings change too, so that a pair meets."""
    folder = tmp_path_factory.mktemp("pairs")
    shutil.copy(dkim_key[0], folder / "dkim-mesh.pem")
    for name, text in (FILES | {use: find_example(use, 1) for use in ("aliases", "header_checks", "rewrite")}).items():
        (folder / name).write_text(text)
    (folder / "judge").chmod(0o700)
    for name in ("ann", "maildir"):
        (folder / "example.org" / name).mkdir(parents=True)
    with contextlib.closing(sqlite3.connect(folder / "mail.sqlite")) as database:
        database.executescript(
            "CREATE TABLE smtpmesh_mailbox (address);"
            "INSERT INTO smtpmesh_mailbox VALUES ('ann@example.org'), ('sql@example.org');"
        )
    with (
        serve(Application) as hook,
        serve(Scanner) as clamd,
        serve(Filter) as milter,
        serve(NoNames, socketserver.UDPServer) as names,
    ):
        yield {
            "recipients = 1000": "recipients = 3",
            "masquerade =": 'addresses = ["envelope_sender", "header_sender", "envelope_recipient"], masquerade =',
            'ask = "192.0.2.25:25"': 'path = "/etc/smtpmesh/recipients"',
            ', password_file = "/etc/smtpmesh/mail.password"': "",
            "postgresql+asyncpg://smtpmesh@127.0.0.1/mail": f"sqlite+aiosqlite:///{folder}/mail.sqlite",
            '"127.0.0.1:53"': f'"127.0.0.1:{names}"',
            "unix:/run/clamav/clamd.ctl": f"127.0.0.1:{clamd}",
            "unix:/run/clamav/clamav-milter.ctl": f"inet:127.0.0.1:{milter}",
            "https://filter.example.org": f"http://127.0.0.1:{hook}",
            **dict.fromkeys(("/etc/smtpmesh", "/etc/postfix", "/var/mail/vhosts", "/usr/local/bin"), str(folder)),
        }


@pytest.mark.parametrize("names", list(permutations(list_sinks("rcpt", "expand", "will_rewrite"), 2)), ids="+".join)
async def test_two_sinks_that_check_or_change_recipients(places, names):
    pair = Pair(places, *names)
    with pytest.raises(AssertionError) if pair.has_named_conflict() else contextlib.nullcontext():
        for name in names:
            await JOBS[name](pair)


@pytest.mark.parametrize("name", list_sinks("data"))
async def test_a_sink_that_sees_the_content_and_dkim(places, dkim_key, name):
    pair = Pair(places, "dkim", name)
    await JOBS[name](pair)
    assert verifies((await pair.send(OUTSIDE)).content, dkim_key)
