"""Which recipients exist for a user's own sink, and for a mail store beside Postfix with the same tables."""

import os
import smtplib
import tempfile
from pathlib import Path

import pytest

from smtp_edge.base.runtime.outside_server import ServerOut
from smtp_edge.features.builtin_sinks.aliases.sink import Aliases
from smtp_edge.features.builtin_sinks.maildir.sink import Maildir
from smtp_edge.features.builtin_sinks.rewrite import Rewrite
from smtp_edge.sinks.api import Reject, Sink
from smtp_edge.sinks.engine.chain import ConfiguredSink
from smtp_edge.sinks.testing import ask
from tests.support.servers.postfix import Postfix, missing

TABLES = {
    "virtual": "sales@a.test ann@a.test\nbanned@a.test ann@a.test\naway@a.test cy@out.test\n@all.test ann@a.test\n",
    "canonical": "old@a.test ann@a.test\nshop@a.test sales@a.test\nlost@a.test nobody@a.test\n",
    "mailboxes": "ann@a.test ann/\n",
}
MAIN_CF = """\
recipient_delimiter = +
virtual_mailbox_domains = a.test, all.test
virtual_mailbox_maps = texthash:{0}/mailboxes
virtual_alias_maps = texthash:{0}/virtual
recipient_canonical_maps = texthash:{0}/canonical
"""


class Directory(Sink):
    async def rcpt(self, client, envelope, recipient):
        if recipient.address == "banned@a.test":
            return Reject("not wanted")
        return None if recipient.address == "ann@a.test" else Reject("unknown", status="5.1.1")


class SeesAll(Sink):
    async def expand(self, message):
        return None


class IsOut(SeesAll):
    async def may_expand(self, recipient):
        raise ServerOut("the table")


async def check(address, *sinks):
    configured_sinks = [ConfiguredSink(type(sink).__name__, sink) for sink in sinks]
    return int((await ask(configured_sinks, b"\r\n", recipients=[address])).reply[:3] or 250)


def build_forwarders(folder):
    for name, text in TABLES.items():
        (folder / name).write_text(text)
    return (
        Aliases(tables=f"texthash:{folder}/virtual", plus="+"),
        Rewrite(tables=f"texthash:{folder}/canonical", plus="+", addresses=["envelope_recipient"]),
    )


@pytest.mark.parametrize(
    ("name", "code"),
    [("ann", 250), ("sales", 250), ("old", 250), ("shop", 250), ("nobody", 550), ("lost", 550), ("banned", 550)],
)
async def test_a_users_sink_knows_aliases_and_rewritten_addresses_and_keeps_its_policy(tmp_path, name, code):
    assert await check(f"{name}@a.test", Directory(), SeesAll(), *build_forwarders(tmp_path)) == code


async def test_while_the_aliases_are_out_mailboxes_get_mail_and_other_addresses_wait():
    assert [await check(f"{name}@a.test", Directory(), IsOut()) for name in ("ann", "sales")] == [250, 451]


@pytest.mark.slow
@pytest.mark.skipif(bool(missing()), reason=missing())
async def test_postfix_differs_only_in_accepting_an_address_that_is_rewritten_to_nobody():
    names = ("ann", "sales", "away", "old", "shop", "lost", "nobody")
    spellings = [spelling for name in names for spelling in (name, name.upper(), f"{name}+x")]
    addresses = [f"{name}@{domain}" for name in spellings for domain in ("a.test", "all.test")]
    with tempfile.TemporaryDirectory() as text:
        folder = Path(text)
        os.chmod(folder, 0o755)
        (folder / "a.test/ann").mkdir(parents=True)
        ours = {address: await check(address, Maildir(text), *build_forwarders(folder)) for address in addresses}
        with (
            Postfix(folder, hostname="mx.test", relay_port=9, more=MAIN_CF.format(folder)) as postfix,
            smtplib.SMTP("127.0.0.1", postfix.port, "client.test", timeout=60) as client,
        ):
            client.ehlo()
            client.mail("sue@out.test")
            theirs = {address: client.rcpt(address)[0] for address in addresses}
    assert dict(ours.items() - theirs.items()) == {"lost@a.test": 550, "LOST@a.test": 550, "lost+x@a.test": 550}
