"""The sinks `rewrite`, `aliases`, `recipients` and `transport` use Postfix's tables as Postfix does."""

import pytest

from smtp_edge.base.tables.addresses import AddressMap
from smtp_edge.features.builtin_sinks.aliases.sink import Aliases
from smtp_edge.features.builtin_sinks.recipients.sink import Recipients
from smtp_edge.features.builtin_sinks.rewrite import ADDRESS_CLASSES, Rewrite
from smtp_edge.features.builtin_sinks.transport import RETRY_S, Transport
from smtp_edge.sinks.api import Client, Envelope, LookupFailed, NextHop, Quarantine, Recipient, Route, Sink, Unreachable
from smtp_edge.sinks.engine.chain import ConfiguredSink
from smtp_edge.sinks.testing import ask, expand, route

MESSAGE = b'From: "ann@a.x" <ann@a.x>\r\nTo: bob @ a.x,\r\n other@c.x\r\n\r\nhello\r\n'
VIRTUAL = ["inline:{ {team@a.x = ann, bob@b.x team@a.x}, ann=ann@b.x, @old.x=@a.x, p@a.x=q@a.x, q@a.x=p@a.x, r=|cat }"]


@pytest.mark.parametrize(
    ("address", "ends"),
    [
        ("team@a.x", ["team@a.x", "ann@b.x", "bob@b.x"]),
        ("ann+news@a.x", ["ann+news@b.x"]),
        ("ann+news@old.x", ["ann+news@b.x"]),
        ('"a b"@old.x', ['"a b"@a.x']),
        ("ann@c.x", ["ann@c.x"]),
    ],
)
async def test_virtual_aliases_are_expanded_to_their_end(address: str, ends: list[str]) -> None:
    assert await AddressMap(VIRTUAL, ["a.x"], "+", "").expand(address) == ends


@pytest.mark.parametrize("address", ["p@a.x", "r@a.x", "x@grows.x"])
async def test_a_loop_or_a_program_defers(address: str) -> None:
    with pytest.raises(LookupFailed):
        await AddressMap([*VIRTUAL, "regexp:{{/(.*@grows.x)/ x$1}}"], ["a.x"], "+", "").expand(address)


async def test_aliases_use_captures() -> None:
    found = await expand(Aliases(tables=["pcre:{{/^(.+)-list@/ $1@lists.x}}"]), MESSAGE, "dev-list@a.x")
    assert found.recipients == ("dev@lists.x",)


@pytest.mark.parametrize("name", ["|dev", "/dev"])
async def test_a_captured_name_is_not_taken_for_a_program_or_file(name: str) -> None:
    aliases = AddressMap(["pcre:{{/^list-(.+)@/ $1@lists.x}}"], [], "", "")
    assert await aliases.expand(f"list-{name}@a.x") == [f"{name}@lists.x"]


async def test_aliases_can_drop_the_extension() -> None:
    sink = Aliases(tables=["inline:{ann@a.x=bob@b.x}"], plus="+", keep_extension=False)
    assert (await expand(sink, MESSAGE, "ann+news@a.x")).recipients == ("bob@b.x",)


@pytest.mark.parametrize(("sender", "is_known"), [("root@a.x", True), ("root@b.x", False), ("", True), ("a@c.x", True)])
async def test_senders_can_be_checked_and_a_name_alone_is_local(sender: str, is_known: bool) -> None:
    sink = Recipients(tables=["inline:{root=x}"], domains=["a.x", "b.x"], local_domains=["a.x"], senders=True)
    assert (await sink.rcpt(Client("192.0.2.1"), Envelope(sender, ()), Recipient("nobody@a.x")) is None) == is_known


async def test_rewrite_changes_addresses_but_no_names() -> None:
    sink = Rewrite(tables=["regexp:{{/^(.*)@a\\.x$/ $1@b.x}}"], addresses=ADDRESS_CLASSES)
    outcome = await ask(sink, MESSAGE, sender="ann@a.x", recipients=["bob@a.x", "other@c.x"])
    assert (outcome.sender, set(outcome.recipients)) == ("ann@b.x", {"bob@b.x", "other@c.x"})
    assert outcome.content.startswith(b'From: "ann@a.x" <ann@b.x>\r\nTo: bob@b.x,\r\n other@c.x\r\n')


@pytest.mark.parametrize(("recursive", "recipients"), [(True, {"c@x.x"}), (False, {"b@x.x", "c@x.x"})])
async def test_no_recipient_is_lost_by_taking_the_address_of_another(recursive: bool, recipients: set[str]) -> None:
    sink = Rewrite(tables=["inline:{a@x.x=b@x.x, b@x.x=c@x.x}"], addresses=["envelope_recipient"], recursive=recursive)
    assert set((await ask(sink, MESSAGE, recipients=["a@x.x", "b@x.x"])).recipients) == recipients


async def test_a_quarantined_recipient_stays_held_under_its_new_address() -> None:
    class Hold(Sink):
        async def rcpt(self, client: Client, envelope: Envelope, recipient: Recipient) -> Quarantine:
            return Quarantine("odd")

    sink = Rewrite(tables=["static:b@x.x"], addresses=["envelope_recipient"])
    outcome = await ask(
        [ConfiguredSink("hold", Hold()), ConfiguredSink("rewrite", sink)], MESSAGE, recipients=["a@x.x"]
    )
    assert dict(outcome.held) == {"b@x.x": "odd"}


@pytest.mark.parametrize(
    ("address", "code"),
    [("ann+x@a.x", 250), ("root@a.x", 250), ("bob@a.x", 550), ("bob@b.x", 250), ("bob@other.x", 250)],
)
async def test_recipients_of_the_listed_domains_must_be_in_a_table(address: str, code: int) -> None:
    sink = Recipients(tables=["inline:{ann@a.x=x, @b.x=x}", "unix:passwd.byname"], domains=["a.x", "b.x"], plus="+")
    refusal = await sink.rcpt(Client("192.0.2.1"), Envelope("", ()), Recipient(address))
    assert (refusal.code if refusal else 250) == code


@pytest.mark.parametrize("kind", [Recipients, Rewrite, Transport])
async def test_a_failed_look_up_gets_451(kind: type[Sink]) -> None:
    assert "451" in repr(await ask(kind(tables=["fail:x"]), MESSAGE))


TRANSPORT = Transport(
    tables=[
        "inline:{ ann@a.x=smtp:[Store.x]:25, a.x=:, .a.x=relay:hub.x, mx.x=smtp:, new.x=smtp:[new.x],"
        " {gone.x=error:5.1.6 moved} {two.x=smtp:[store.x], hub.x}, null@a.x=discard:, later.x=retry:wait,"
        " slow.x=slow: }"
    ],
    sender_tables=["inline:{@shop.x=[store.x]}"],
    aliases=["inline:{kept@gone.x=ann@a.x}"],
    hosts={"[store.x]": "store", "slow:": "mx"},
    plus="+",
)


def of_recipient(*hop_ids: str) -> Route:
    return Route(tuple(map(NextHop, hop_ids)), by_recipient=True)


@pytest.mark.parametrize(
    ("sender", "address", "answer"),
    [
        ("", "ann+x@a.x", of_recipient("host:store")),
        ("", "bob@a.x", None),
        ("sue@shop.x", "bob@a.x", Route((NextHop("host:store"),))),
        ("sue@shop.x", "bob@deep.sub.a.x", of_recipient("mx:hub.x")),
        ("", "bob@mx.x", of_recipient("mx:mx.x")),
        ("", "bob@two.x", of_recipient("host:store", "mx:hub.x")),
        ("", "bob@gone.x", Unreachable("moved", for_good=True, status="5.1.6")),
        ("", "null@a.x", Unreachable("discarded by a transport table", for_good=True, status="2.0.0")),
        ("", "bob@slow.x", of_recipient("mx:slow.x")),
        ("", "bob@later.x", Unreachable("wait", retry_in_s=RETRY_S)),
        ("", "bob@new.x", Unreachable("smtp:[new.x] is not in `hosts` of the transport sink", retry_in_s=RETRY_S)),
    ],
)
async def test_transport_tables_choose_the_hop(sender: str, address: str, answer: object) -> None:
    assert await route(TRANSPORT, sender=sender, recipients=[address]) == answer


@pytest.mark.parametrize("literal", ["[192.0.2.1]", "[ipv6:2001:db8::1]"])
async def test_a_bare_smtp_transport_delivers_to_an_address_literal(literal: str) -> None:
    answer = await route(Transport(["static:smtp:"]), recipients=[f"ann@{literal}"])
    assert answer == of_recipient(f"mx:{literal}")


async def test_a_bare_smtp_transport_leaves_postmaster_to_the_routes() -> None:
    assert await route(Transport(["static:smtp:"]), recipients=["postmaster"]) is None


async def test_transport_errors_are_refused_at_rcpt_except_for_aliases() -> None:
    client, envelope = Client("192.0.2.1"), Envelope("", ())
    assert str((await TRANSPORT.rcpt(client, envelope, Recipient("bob@gone.x"))).reply) == "550 5.1.6 moved"
    assert await TRANSPORT.rcpt(client, envelope, Recipient("kept@gone.x")) is None
