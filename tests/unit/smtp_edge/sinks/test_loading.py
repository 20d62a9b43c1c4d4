"""Sinks and their rules: order, narrowing, failures that never drop mail, and errors that name the way out."""

import asyncio
import threading
import time
from contextlib import suppress

import pytest
import structlog

from smtp_edge.base.monitoring.error_text import describe_error
from smtp_edge.config.settings import SinkSettings
from smtp_edge.config.values.section import parse_section
from smtp_edge.envelope import Recipient
from smtp_edge.sinks.api import PRIORITY_MAX, Avoid, NextHop, Route, RouteRequest, Sink, Unreachable, offload
from smtp_edge.sinks.engine.chain import FAILURE_RETRY_S, ConfiguredSink, SinkChain, SinkError, SinkTimeout
from smtp_edge.sinks.engine.loading import digest_of, load_sinks
from smtp_edge.sinks.engine.rules import MessageFacts, RuleError, parse_rule
from smtp_edge.sinks.loop_watchdog import steps
from tests.unit.smtp_edge.core.dispatch.fakes import Ordered
from tests.unit.smtp_edge.sinks.example_sinks import Static

HERE = __name__


class Silent(Sink):
    async def route(self, delivery: RouteRequest) -> Route | Unreachable | None:
        return None


class Broken(Sink):
    async def route(self, delivery: RouteRequest) -> Route | Unreachable | None:
        raise ZeroDivisionError


class Hanging(Sink):
    async def route(self, delivery: RouteRequest) -> Route | Unreachable | None:
        await asyncio.Event().wait()
        return None


class Lying(Sink):
    async def route(self, delivery: RouteRequest) -> Route | Unreachable | None:
        return "host:a"  # type: ignore[return-value]


class Nothing(Sink):
    """Handles no event."""


def request(*addresses: str, sender: str = "sue@example.net") -> RouteRequest:
    recipients = tuple(Recipient(address) for address in addresses or ("ann@example.org",))
    return RouteRequest("Q1", sender, recipients, "default", 100, (), 0)


class Noted(Sink):
    """Says what is done to it, and answers when it may."""

    def __init__(self, name: str, events: list[str], fault: str = "") -> None:
        self.name, self.events, self.fault = name, events, fault
        self.gate = asyncio.Event()

    async def start(self) -> None:
        if self.fault == "start":
            raise KeyError("table")
        self.events.append(f"start {self.name}")

    async def stop(self) -> None:
        self.events.append(f"stop {self.name}")
        if self.fault == "stop":
            raise RuntimeError("cannot")

    async def route(self, delivery: RouteRequest) -> Route | Unreachable | None:
        await self.gate.wait()
        return Route((NextHop("host:old"),))


async def test_one_that_does_not_start_stops_the_others_and_is_named() -> None:
    events: list[str] = []
    chain = SinkChain([ConfiguredSink("a", Noted("a", events)), ConfiguredSink("b", Noted("b", events, "start"))])
    with pytest.raises(SinkError, match="sink b does not start: 'table'"):
        await chain.start()
    assert events == ["start a", "stop a"]


class Abort(BaseException):
    """An exception of a library that `except Exception` does not catch."""


@pytest.mark.parametrize("error", [SystemExit, KeyboardInterrupt, Abort, asyncio.CancelledError])
async def test_no_exception_of_a_sink_ends_the_node(error: type[BaseException]) -> None:
    class Raising(Sink):
        async def start(self) -> None:
            raise error

        stop = start

        async def route(self, delivery: RouteRequest) -> None:
            raise error

    chain = SinkChain([ConfiguredSink("a", Raising())])
    try:
        answer = (await chain.route(RouteRequest("Q1", "", (), "default", 100, (), 0))).answer
        reason = "it ends the program" if error is SystemExit else describe_error(error())
        with pytest.raises(SinkError, match=f"sink a does not start: {reason}"):
            await chain.start()
        await chain.stop()
    except error:
        pytest.fail(f"{error.__name__} has escaped")
    assert isinstance(answer, Unreachable)
    assert answer.reason == "sink a failed (see the log)"


async def test_a_failure_to_stop_does_not_keep_the_others_from_stopping() -> None:
    events: list[str] = []
    await SinkChain([ConfiguredSink("a", Noted("a", events)), ConfiguredSink("b", Noted("b", events, "stop"))]).stop()
    assert events == ["stop b", "stop a"]


async def test_a_chain_that_retires_answers_what_it_was_asked_and_stops_then() -> None:
    events: list[str] = []
    sink = Noted("a", events)
    chain = SinkChain([ConfiguredSink("a", sink)])
    asked = [asyncio.create_task(chain.route(request())) for _ in range(2)]
    await asyncio.sleep(0)
    retiring = asyncio.create_task(chain.retire())
    asked[0].cancel()
    await asyncio.sleep(0)
    await asyncio.sleep(0)
    assert events == []
    sink.gate.set()
    await retiring
    assert events == ["stop a"]
    assert (await asked[1]).answer == Route((NextHop("host:old"),))


async def test_the_lowest_priority_number_is_asked_first() -> None:
    chain = SinkChain(
        [ConfiguredSink("late", Static("late"), priority=200), ConfiguredSink("early", Static("early"), priority=100)]
    )
    assert (await chain.route(request())).answer == Route((NextHop("host:early"),))


async def test_ties_are_asked_in_file_order() -> None:
    chain = SinkChain(
        [ConfiguredSink("one", Static("one"), priority=5), ConfiguredSink("two", Static("two"), priority=5)]
    )
    assert (await chain.route(request())).answer == Route((NextHop("host:one"),))


async def test_none_passes_the_question_on() -> None:
    chain = SinkChain(
        [ConfiguredSink("silent", Silent(), priority=1), ConfiguredSink("static", Static("a"), priority=2)]
    )
    assert (await chain.route(request())).answer == Route((NextHop("host:a"),))


async def test_a_binding_whose_rule_does_not_match_is_not_asked() -> None:
    rule = parse_rule("rcpt to=*@example.com", events=("route",))
    chain = SinkChain(
        [ConfiguredSink("narrow", Static("narrow"), rule, 1), ConfiguredSink("wide", Static("wide"), priority=2)]
    )
    assert (await chain.route(request("ann@example.org"))).answer == Route((NextHop("host:wide"),))
    assert (await chain.route(request("ann@example.com"))).answer == Route((NextHop("host:narrow"),))


@pytest.mark.parametrize("sink", [Broken(), Hanging(), Lying()])
async def test_a_failing_sink_makes_mail_wait(sink: Sink) -> None:
    answer = (await SinkChain([ConfiguredSink("bad", sink, priority=1, timeout_s=0.01)]).route(request())).answer
    assert isinstance(answer, Unreachable)
    assert (answer.for_good, answer.retry_in_s) == (False, FAILURE_RETRY_S)


async def test_mail_waits_if_no_route_sink_answers() -> None:
    answer = (await SinkChain([]).route(request())).answer
    assert isinstance(answer, Unreachable)
    assert not answer.for_good


def test_a_binding_is_loaded_by_module_and_class_with_its_settings() -> None:
    section = parse_section(SinkSettings, {"use": f"{HERE}:Static", "with": {"host": "a"}, "timeout": "500ms"})
    (configured,) = load_sinks([section])
    assert isinstance(configured.sink, Static)
    assert (configured.sink.host, configured.timeout_s, configured.priority) == ("a", 0.5, 24575)


@pytest.mark.parametrize(
    ("section", "words"),
    [
        ({"use": "nonsense"}, "no such sink"),
        ({"use": f"{HERE}:Nobody"}, "no such sink"),
        ({"use": f"{HERE}:RouteRequest"}, "not a class derived from"),
        ({"use": f"{HERE}:Static", "with": {"port": 1}}, "with.port: unknown key"),
        ({"use": f"{HERE}:Nothing"}, "it handles no event; there are: connect, helo"),
        ({"use": f"{HERE}:Silent", "on_failure": "accept"}, "when one after it fails, the mail waits"),
        ({"use": f"{HERE}:Silent", "timeout": "soon"}, "not a duration"),
        ({"use": f"{HERE}:Silent", "rule": "client=10.0.0.0/8"}, "means nothing for the event 'route'"),
    ],
)
def test_a_wrong_binding_is_named_with_the_way_out(section: dict[str, object], words: str) -> None:
    with pytest.raises(SinkError, match=r"^sink\[0\]") as caught:
        load_sinks([parse_section(SinkSettings, section)])
    assert words in str(caught.value)


@pytest.mark.parametrize(
    ("rule", "facts", "expected"),
    [
        ("", {}, True),
        ("rcpt to=*@example.org", {"rcpt to": ["ann@EXAMPLE.org"]}, True),
        ("rcpt to=*@a.test,*@b.test", {"rcpt to": ["x@b.test"]}, True),
        ("rcpt to=*@example.org; mail from=sue@*", {"rcpt to": ["ann@example.org"], "mail from": ["tom@x"]}, False),
        ("mail from!=*@spam.test", {"mail from": ["x@spam.test"]}, False),
        ("mail from!=*@spam.test", {"mail from": ["x@ham.test"]}, True),
        ("rcpt to=a.b@c", {"rcpt to": ["aXb@c"]}, False),
    ],
)
def test_rules(rule: str, facts: dict[str, list[str]], expected: bool) -> None:
    recipients = tuple(Recipient(address) for address in facts.get("rcpt to", []))
    known = MessageFacts(sender="".join(facts.get("mail from", [])), recipients=recipients)
    assert (parse_rule(rule, events=("route",)).select(known) is not None) is expected


@pytest.mark.parametrize("text", ["rcpt to", "rcpt to=", "=x", "colour=red"])
def test_an_unreadable_rule_is_an_error(text: str) -> None:
    with pytest.raises(RuleError):
        parse_rule(text, events=("route",))


# -- pruning and watching ----------------------------------------------------------------------------------------------


class Prunes(Sink):
    def __init__(self, *hops: str) -> None:
        self.hops = hops

    async def route(self, delivery: RouteRequest) -> Avoid | None:
        return Avoid(self.hops)


async def test_an_earlier_sink_prunes_what_a_later_one_may_choose() -> None:
    router = Ordered("host:a", "host:b")
    chain = SinkChain(
        [ConfiguredSink("prune", Prunes("host:a")), ConfiguredSink("router", router, priority=PRIORITY_MAX)]
    )
    assert (await chain.route(request())).answer == Route((NextHop("host:b"),))
    assert router.requests[0].avoid == ("host:a",)


async def test_an_invalid_hop_is_blamed_on_the_sink_that_returned_it() -> None:
    chain = SinkChain([ConfiguredSink("prune", Prunes("uplink-1")), ConfiguredSink("router", Ordered("host:a"))])
    answer = (await chain.route(request())).answer
    assert isinstance(answer, Unreachable)
    assert answer.reason == "sink prune failed (see the log)"


async def test_a_sink_that_holds_the_loop_is_named_now_and_then() -> None:
    class Blocking(Sink):
        async def route(self, delivery: RouteRequest) -> Route | None:
            await asyncio.sleep(0)
            time.sleep(0.11)  # noqa: ASYNC251  (that is what it is about)
            return None

    configured = ConfiguredSink("blocking", Blocking())
    with structlog.testing.capture_logs() as logs:
        for _ in range(2):
            await SinkChain([configured]).route(request())
    (line,) = [line for line in logs if line["event"] == "sink.held_loop"]
    assert line["sink"] == "blocking"
    assert line["took_s"] >= 0.1


async def test_a_watched_question_is_cancelled_and_fails_like_any_other() -> None:
    seen: list[str] = []

    async def question(fault: Exception | None) -> str:
        try:
            await asyncio.sleep(0 if fault or not seen else 10)
        except asyncio.CancelledError:
            seen.append("cancelled")
            raise
        if fault:
            raise fault
        seen.append("answered")
        return "answer"

    assert await steps(question(None), lambda _: None) == "answer"
    with pytest.raises(KeyError):
        await steps(question(KeyError("x")), lambda _: None)
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(steps(question(None), lambda _: None), 0.01)
    assert seen == ["answered", "cancelled"]


@pytest.mark.parametrize("caught", [asyncio.CancelledError, BaseException])
@pytest.mark.parametrize("times", [1, 2, 4])
async def test_a_sink_that_swallows_cancellations_still_times_out(caught: type, times: int, monkeypatch) -> None:
    monkeypatch.setattr("smtp_edge.sinks.loop_watchdog.CLEAN_UP_S", 0.01)
    waits_ended = []

    async def question() -> None:
        for _ in range(times):
            with suppress(caught):
                waits_ended.append(await asyncio.sleep(5))

    with pytest.raises(SinkTimeout):
        await ConfiguredSink("stubborn", Silent(), timeout_s=0.01).ask("route", question(), Route)
    assert (waits_ended, asyncio.current_task().cancelling()) == ([], 0)


@pytest.mark.parametrize("spawn", [asyncio.create_task, asyncio.gather])
async def test_a_sink_times_out_although_its_own_task_swallows_cancellations(spawn, monkeypatch) -> None:
    monkeypatch.setattr("smtp_edge.sinks.loop_watchdog.CLEAN_UP_S", 0.01)

    async def retry() -> None:
        for _ in range(3):
            with suppress(asyncio.CancelledError):
                await asyncio.sleep(5)

    child = spawn(retry())
    with pytest.raises(SinkTimeout):
        await ConfiguredSink("stubborn", Silent(), timeout_s=0.01).ask("route", child, Route)
    assert (child.done(), asyncio.current_task().cancelling()) == (False, 0)
    while child.cancel():
        await asyncio.wait([child], timeout=0.01)
    await asyncio.gather(child, return_exceptions=True)


async def test_a_sink_gets_the_result_the_error_and_the_cancellation_of_its_own_task() -> None:
    async def fail() -> None:
        raise KeyError

    async def question() -> str:
        with pytest.raises(KeyError):
            await asyncio.create_task(fail())
        sleeper = asyncio.create_task(asyncio.sleep(5))
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0.01):
                await sleeper
        assert sleeper.cancelled()
        return await asyncio.create_task(asyncio.sleep(0, "answer"))

    assert await ConfiguredSink("busy", Silent()).ask("route", question(), str) == "answer"


async def test_blocking_work_has_threads_of_its_own() -> None:
    assert (await offload(lambda prefix: prefix + threading.current_thread().name, prefix="in ")).startswith("in sink")


def test_the_digest_says_which_sinks_are_bound_and_when() -> None:
    def digest(**more: object) -> str:
        return digest_of([parse_section(SinkSettings, {"use": "clamav", **more})])

    assert digest_of([]) == ""
    same = digest(**{"with": {"address": "here:1"}})
    assert len(same) == 16
    assert same == digest(**{"with": {"address": "there:2"}}) == digest(name="clamav")
    others = {digest(name="scan"), digest(rule="rcpt to=*"), digest(priority=1), digest(on_failure="accept")}
    assert len({same, *others}) == 5
