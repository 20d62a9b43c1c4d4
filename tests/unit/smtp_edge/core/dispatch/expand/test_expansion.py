"""Sinks on `expand`: who gets a message instead, under which reverse-path, and that all of it happens or nothing."""

import asyncio
import itertools
from collections import Counter
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest

from router.decision import OutcomeKind
from smtp_edge.config.own_classes import EXPANSION
from smtp_edge.core.dispatch.accept import acceptor
from smtp_edge.core.dispatch.expand import expansion
from smtp_edge.core.queue.entry import DeliveryState
from smtp_edge.core.send.attempt import AttemptResult
from smtp_edge.envelope import Notify, Original, Recipient
from smtp_edge.features.builtin_sinks.aliases.sink import Aliases
from smtp_edge.reply import Reply
from smtp_edge.sinks.api import Expansion, Mail, Message, ServerOut, Sink
from smtp_edge.sinks.engine.chain import ConfiguredSink, SinkChain
from smtp_edge.sinks.engine.rules import SinkRule, parse_rule
from tests.unit.smtp_edge.core.dispatch.fakes import NODE, Bench, Ordered, accepted, idle, message
from tests.waiting import until

LIST, ANN, BOB, EVE = "list@example.org", "ann@example.org", "bob@o.test", "eve@example.org"
BOUNCES = "list-bounces@example.org"


def to(*addresses: str) -> tuple[Recipient, ...]:
    return tuple(map(Recipient, addresses))


class Table(Sink):
    """Expands by a table of addresses."""

    def __init__(self, table: dict[str, Callable[[Message], Expansion | None] | Expansion]) -> None:
        self.table, self.asked = table, list[str]()

    async def expand(self, message: Message) -> Expansion | None:
        (recipient,) = message.envelope.recipients
        self.asked.append(recipient.address)
        answer = self.table.get(recipient.address)
        return answer(message) if callable(answer) else answer


def bench_of(directory: Path, sink: Sink, rule: str = "rcpt to=*@example.org", *, cut_through: bool = False) -> Bench:
    route = Ordered("host:a")
    bench = Bench(directory, route, connections_max=100, active_max=1000, cut_through=cut_through)
    bound: SinkRule = parse_rule(rule, events=["expand"])
    bench.configuration.sinks = SinkChain([ConfiguredSink("lists", sink, bound), ConfiguredSink("route", route)])
    return bench


def sent(bench: Bench) -> Counter[tuple[str, str]]:
    """(reverse-path, recipient) of all that left."""
    jobs = [job for _, job in bench.client.attempts]
    return Counter((job.envelope.sender, item.address) for job in jobs for item in job.envelope.recipients)


async def test_an_alias_is_replaced_under_the_old_reverse_path_with_its_wishes(tmp_path: Path) -> None:
    keeper = Recipient(BOB, "rfc822;x", Notify.SUCCESS)
    async with bench_of(tmp_path, Table({ANN: Expansion((*to(EVE), keeper))})) as bench:
        await bench.acceptor.accept(message(ANN, "sam@o.test"))
        await idle(bench)
        report = ("", "sue@example.net")
        assert set(sent(bench)) == {*(("sue@example.net", who) for who in (EVE, BOB, "sam@o.test")), report}
        assert keeper in [item for _, job in bench.client.attempts for item in job.envelope.recipients]
        history = await bench.store.history("Q00000000001")
        assert history is not None
        (note,) = [note for note in history.notes if note.event == "expanded"]
        child_id, *_ = note.facts.children
        child = await bench.store.history(child_id)
        assert child is not None
        assert (note.detail.partition(":")[0], child.entry.parent_id) == ("by lists to 2 recipients", "Q00000000001")


async def test_a_recipient_that_no_sink_expands_is_routed_unchanged(tmp_path: Path) -> None:
    sink = Table({})
    async with bench_of(tmp_path, sink) as bench:
        await bench.acceptor.accept(message(ANN, BOB))
        await idle(bench)
        assert sent(bench) == {("sue@example.net", ANN): 1, ("sue@example.net", BOB): 1}
        assert sink.asked == [ANN]
        assert {job.queue_id for _, job in bench.client.attempts} == {"Q00000000001"}


async def test_a_stranger_gets_the_refusal_for_a_recipient_that_has_no_alias(tmp_path: Path) -> None:
    no = Reply(550, "no such user", "5.1.1")
    async with bench_of(tmp_path, Aliases(tables=[f"inline:{{{LIST}={BOB}}}"]), cut_through=True) as bench:
        assert (await bench.acceptor.accept(replace(message(LIST), stranger=True))).code == 250
        await idle(bench)
        bench.client.answer = lambda _hop, _job: AttemptResult(OutcomeKind.MESSAGE_REFUSED, (no,), no)
        assert await bench.acceptor.accept(replace(message(ANN), stranger=True)) == no
        assert sent(bench) == {("sue@example.net", BOB): 1, ("sue@example.net", ANN): 1}


@pytest.mark.parametrize(("more", "passed"), [([], 1), (["unionmap:{unix:passwd.byname}"], 0)])
async def test_mail_without_an_alias_is_not_stored_unless_a_table_may_be_slow(
    tmp_path: Path, more: list[str], passed: int
) -> None:
    sink = Aliases(tables=[f"inline:{{{LIST}={BOB}}}", *more])
    async with bench_of(tmp_path, sink, cut_through=True) as bench:
        for address in (ANN, LIST):
            assert (await bench.acceptor.accept(message(address))).code == 250
        await idle(bench)
        assert sent(bench) == {("sue@example.net", BOB): 1, ("sue@example.net", ANN): 1}
        assert bench.context.counters.passed == passed


@pytest.mark.parametrize("trouble", ["does not say", "fails", "hangs"])
async def test_the_mail_of_a_stranger_is_expanded_in_doubt(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, trouble: str
) -> None:
    class Unsure(Table):
        async def may_expand(self, recipient: Recipient) -> bool:
            if trouble == "fails":
                raise ServerOut("no answer")
            return not await asyncio.Event().wait()

    monkeypatch.setattr(acceptor, "ALIAS_CHECK_S", 0.01)
    sink = (Table if trouble == "does not say" else Unsure)({ANN: Expansion(to(BOB))})
    async with bench_of(tmp_path, sink, cut_through=True) as bench:
        assert (await bench.acceptor.accept(replace(message(ANN), stranger=True))).code == 250
        await idle(bench)
        assert sent(bench) == {("sue@example.net", BOB): 1}


async def test_a_name_that_comes_again_stands_for_itself(tmp_path: Path) -> None:
    table = Table({ANN: Expansion(to(EVE, ANN)), EVE: Expansion(to(ANN, BOB))})
    async with bench_of(tmp_path, table) as bench:
        await bench.acceptor.accept(message(ANN))
        await idle(bench)
        assert set(sent(bench)) == {("sue@example.net", ANN), ("sue@example.net", BOB)}


async def test_a_list_has_its_own_reverse_path_header_and_mail_beside_it(tmp_path: Path) -> None:
    def post(seen: Message) -> Expansion:
        seen.add_header("List-Id", "<list.example.org>")
        return Expansion(to(BOB), sender=BOUNCES, also=(Mail("", to(EVE), b"Subject: held\r\n\r\n.dot\r\n"),))

    table = Table({LIST: post})
    async with bench_of(tmp_path, table) as bench:
        await bench.acceptor.accept(message(LIST, ANN))
        await idle(bench)
        assert sent(bench) == {("sue@example.net", ANN): 1, (BOUNCES, BOB): 1, ("", EVE): 1}
        data = {job.envelope.sender: job.data.inline for _, job in bench.client.attempts}
        assert data[BOUNCES] == b"List-Id: <list.example.org>\r\nSubject: hello\r\n\r\nhello\r\n"
        assert data["sue@example.net"] == b"Subject: hello\r\n\r\nhello\r\n"
        assert data[""] == b"Subject: held\r\n\r\n..dot\r\n"
        assert EVE in table.asked, "mail beside it is looked up like any other"


async def test_a_command_to_a_list_is_at_its_end(tmp_path: Path) -> None:
    async with bench_of(tmp_path, Table({LIST: Expansion()})) as bench:
        await bench.acceptor.accept(message(LIST))
        await idle(bench)
        assert not bench.client.attempts


@pytest.mark.slow
async def test_thousands_of_members_have_a_reverse_path_each_and_one_body(tmp_path: Path) -> None:
    members = to(*(f"m{number}@o.test" for number in range(2000)))
    async with bench_of(tmp_path, Table({LIST: Expansion(members, sender=BOUNCES, verp=True)})) as bench:
        await bench.acceptor.accept(message(LIST))
        await until(lambda: sum(sent(bench).values()) == len(members))
        assert sent(bench)["list-bounces+m7=o.test@example.org", "m7@o.test"] == 1
        assert max(sent(bench).values()) == 1
        assert len({job.queue_id for _, job in bench.client.attempts}) == 1


class Signer(Sink):
    """Marks what begins here."""

    async def originate(self, message: Message) -> None:
        message.add_header("X-Signed", message.envelope.sender or "<>")


async def test_mail_that_begins_here_is_signed_and_an_alias_is_not(tmp_path: Path) -> None:
    note = Mail("owner@example.org", to(EVE), b"Subject: note\r\n\r\n.\r\n")
    table = Table({LIST: Expansion(to(BOB), sender=BOUNCES, also=(note,)), ANN: Expansion(to("ann@o.test"))})
    async with bench_of(tmp_path, table) as bench:
        configured_sinks = [*bench.configuration.sinks.configured_sinks, ConfiguredSink("signer", Signer())]
        bench.configuration.sinks = SinkChain(configured_sinks)
        no = Reply(550, "no")
        bench.client.answer = lambda hop, job: AttemptResult(OutcomeKind.MESSAGE_REFUSED, (no,), no)
        await bench.acceptor.accept(message("x@o.test"))
        await until(lambda: bool(bench.client.attempts))
        bench.client.answer = accepted
        await idle(bench)
        await bench.acceptor.accept(message(LIST))
        await bench.acceptor.accept(message(ANN))
        await idle(bench)
        signed = {
            item.address: (job.data.inline or b"").partition(b"X-Signed: ")[2].partition(b"\r\n")[0]
            for _, job in bench.client.attempts
            for item in job.envelope.recipients
        }
    assert signed.pop(message(LIST).envelope.sender) == b"<>", "the report"
    assert signed == {"x@o.test": b"", BOB: BOUNCES.encode(), EVE: b"owner@example.org", "ann@o.test": b""}


async def test_a_large_message_has_a_file_of_its_own(tmp_path: Path) -> None:
    async with bench_of(tmp_path, Table({ANN: Expansion(to(EVE))})) as bench:
        writer = bench.acceptor.spool()
        writer.write(b"Subject: hello\r\n\r\n" + b"x" * 200_000 + b"\r\n")
        data = await writer.commit(b"Subject: hello\r\n\r\n")
        whole = message(ANN)
        await bench.acceptor.accept(type(whole)(whole.client, whole.envelope, data))
        sizes: list[int] = []
        bench.client.gate = asyncio.Event()
        await until(lambda: bool(bench.client.attempts))
        path = bench.client.attempts[0][1].data.path
        assert path is not None
        assert path != data.path
        sizes.append(path.stat().st_size)
        bench.client.gate.set()
        await idle(bench)
        assert sizes == [data.size_bytes]
        await until(lambda: not [item for item in (tmp_path / "queue" / "spool").glob("*") if item.is_file()])


async def test_mail_of_a_peer_has_been_expanded_where_it_came_in(tmp_path: Path) -> None:
    table = Table({ANN: Expansion(to(EVE))})
    async with bench_of(tmp_path, table) as bench:
        await bench.acceptor.accept(message(ANN, peer="b" * 32))
        await idle(bench)
        assert sent(bench) == {("sue@example.net", ANN): 1}
        assert not table.asked


async def test_a_sink_that_fails_lets_the_mail_wait_and_parks_it_in_the_end(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(seen: Message) -> Expansion:
        raise ZeroDivisionError

    async with bench_of(tmp_path, Table({ANN: fail})) as bench:
        await bench.acceptor.accept(message(ANN))
        await until(lambda: bench.counters.deferred == 1)
        (claim,) = await bench.store.list()
        assert (claim.delivery.state, claim.delivery.class_id) == (DeliveryState.DEFERRED, EXPANSION)
        monkeypatch.setattr(expansion, "SINK_FAILURES_MAX", 2)
        await bench.dispatcher.wake([EXPANSION])
        await until(lambda: not bench.dispatcher._active and len(bench.store.backlog_counts()) == 0)
        (claim,) = await bench.store.list()
        assert claim.delivery.state is DeliveryState.HELD
        assert claim.delivery.wait.summary == "sink lists failed (see the log), in 2 attempts"


async def test_a_crash_between_the_answer_and_its_commit_expands_once_more_and_nobody_gets_two(tmp_path: Path) -> None:
    entered, go_on = asyncio.Event(), asyncio.Event()

    class Slow(Table):
        async def expand(self, seen: Message) -> Expansion | None:
            entered.set()
            await go_on.wait()
            return await super().expand(seen)

    table = Slow({ANN: Expansion(to(BOB, "sam@o.test"))})
    async with bench_of(tmp_path, table) as bench:
        await bench.acceptor.accept(message(ANN))
        await entered.wait()
        bench.dispatcher.abandon()
    go_on.set()
    again = bench_of(tmp_path, table)
    numbers = itertools.count(100)
    again.new_queue_id = lambda at: f"Q{next(numbers):011d}"
    async with again as bench:
        await idle(bench)
        assert sent(bench) == {("sue@example.net", BOB): 1, ("sue@example.net", "sam@o.test"): 1}


async def test_a_list_sends_the_success_report_that_the_sender_requested(tmp_path: Path) -> None:
    async with bench_of(tmp_path, Table({LIST: Expansion(to(BOB), sender=BOUNCES)})) as bench:
        whole = message(LIST)
        envelope = type(whole.envelope)("sue@o.test", (Recipient(LIST, notify=Notify.SUCCESS),))
        await bench.acceptor.accept(type(whole)(whole.client, envelope, whole.data))
        await idle(bench)
        assert set(sent(bench)) == {(BOUNCES, BOB), ("", "sue@o.test")}


async def test_a_recipient_of_no_route_is_taken_if_a_rule_names_it(tmp_path: Path) -> None:
    rule = "rcpt to=*@lists.test"
    client = message().client
    async with bench_of(tmp_path, Table({"l@lists.test": Expansion(to(BOB), sender=BOUNCES)}), rule) as bench:
        assert bench.acceptor.check_recipient(client, Recipient("l@lists.test")) is None
        refusal = bench.acceptor.check_recipient(client, Recipient("l@elsewhere.test"))
        assert refusal is not None
        assert refusal.code == 550


async def test_a_report_to_a_list_is_for_the_list_to_read(tmp_path: Path) -> None:
    """The copy of a member is refused by its host: our own report goes to the reverse-path, which a sink expands."""
    read: list[tuple[str, bool]] = []

    def read_bounce(seen: Message) -> Expansion:
        read.append((seen.envelope.sender, "multipart/report" in seen.headers.get("content-type")))
        return Expansion()

    bounces = "list-bounces+bob=o.test@example.org"
    table = Table({LIST: Expansion(to(BOB), sender=BOUNCES, verp=True), bounces: read_bounce})
    async with bench_of(tmp_path, table) as bench:
        no = Reply(550, "no such user", "5.1.1")
        bench.client.answer = lambda hop, job: AttemptResult(OutcomeKind.MESSAGE_REFUSED, (no,), no)
        await bench.acceptor.accept(message(LIST))
        await until(lambda: bool(read))
        assert read == [("", True)]


async def test_the_targets_of_aliases_know_the_sender_the_recipients_and_the_id_of_the_client(tmp_path: Path) -> None:
    members = Expansion(to("one@o.test", "two@o.test"), sender="list@example.org")
    table = {ANN: Expansion(to("talk@example.org")), "talk@example.org": members}
    async with bench_of(tmp_path, Table(table)) as bench:
        await bench.acceptor.accept(message(ANN, "sam@example.org"))
        await idle(bench)
        ids = sorted({job.queue_id for _, job in bench.client.attempts})
        found = [(await bench.store.history(queue_id)).entry.as_given for queue_id in ids]
    assert found == [
        Original("sue@example.net", (("sam@example.org", ("sam@example.org",)),), f"{NODE}/Q00000000001"),
        Original("sue@example.net", ((ANN, ("one@o.test", "two@o.test")),), f"{NODE}/Q00000000001"),
    ]
