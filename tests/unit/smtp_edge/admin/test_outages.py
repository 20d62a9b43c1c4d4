"""From the looks of several nodes to one list of outages, with their mail and the availability."""

import math

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from smtp_edge.admin import outage_words
from smtp_edge.admin.calls.outages import convert_outage_log
from smtp_edge.admin.calls.table import Calls
from smtp_edge.admin.client.answers import CallError, Failure, NodeAnswer
from smtp_edge.admin.client.outages import merge_sightings
from smtp_edge.base.monitoring.histogram import Histogram
from smtp_edge.core.queue.statistics.outage_log import OutageLog, Sight, Summary, Topic, count_mail
from smtp_edge.core.queue.statistics.outage_terms import Kind
from smtpmesh.admin.v1 import admin_pb2 as pb
from tests.unit.smtp_edge.admin.views import FakeView, make_identity

START_S = 1_800_000_000
UP = {Topic("host:main", Kind.WATCHED): Sight()}
DOWN = UP | {Topic("host:main", Kind.FAILURE): Sight("down", "refused", ("default",))}


def write(looks):
    """Return an outage log with a look and a message each 10 s. `.` is up, `x` is down, and a space is no look."""
    delays = {("default", "main"): Histogram(), ("default", "spare"): Histogram()}
    outage_log = OutageLog(delays)
    for number, look in enumerate(looks):
        if look != " ":
            outage_log.record(DOWN if look == "x" else UP, START_S + 10 * number)
            delays["default", "spare" if look == "x" else "main"].add(0.2)
    return outage_log


def merge(*nodes):
    outage_logs = [convert_outage_log(book.copy_pages().values(), book.last_look_s) for book in map(write, nodes)]
    answers = [NodeAnswer(f"mx{number}", outage_log) for number, outage_log in enumerate(outage_logs, 1)]
    return merge_sightings(answers, START_S, START_S + 10 * (len(nodes[0]) - 1))


@pytest.mark.parametrize(
    ("nodes", "courses", "times_s"),
    [
        (["....."], [], (40, 0, 0)),
        ([".xxx..", "..xx..", "..xxx."], ["was down for 40 s"], (10, 40, 0)),
        ([".xx..", "....."], ["was down for 20 s"], (40, 0, 0)),
        (["..xxx"], ["has been down for at least 20 s"], (20, 20, 0)),
        (["." + "x" * 360 + "."], ["was down for 1 h 0 min"], (10, 3600, 0)),
        (["x.." * 300], ["was down for 50 min 0 s in all, 300 times"], (5990, 3000, 0)),
        (["x" + "." * 40 + "xx."], ["was down for 20 s", "was down for 10 s"], (400, 30, 0)),
        ([".xx    .."], ["was not observed for 50 s", "was down for at least 10 s"], (20, 10, 50)),
        ([".xx    ..", ".xxxx...."], ["was down for 40 s"], (40, 40, 0)),
        ([".xx    xx."], ["was not observed for 50 s", "was down for 1 min 20 s"], (10, 30, 50)),
        ([".xx    ....x."], ["was not observed for 50 s", "was down for 20 s in all, 2 times"], (50, 20, 50)),
        ([".xx    xx.", ".xxx...xx."], ["was down for 50 s in all, 2 times"], (40, 50, 0)),
        ([".x....", "....x."], ["was down for 10 s", "was down for 10 s"], (50, 0, 0)),
    ],
    ids=[
        "none",
        "three nodes",
        "one link",
        "ongoing",
        "long",
        "flapping",
        "apart",
        "unobserved",
        "observed by another",
        "across a restart",
        "again after a restart",
        "recovered during a restart",
        "one link after the other",
    ],
)
def test_looks_become_outages_and_availability(nodes, courses, times_s):
    merged = merge(*nodes)
    assert list(map(outage_words.describe_course, merged.outages)) == courses
    assert [(it.available_s, it.unavailable_s, it.unknown_s) for it in merged.providers] == [times_s]


@pytest.mark.slow
@given(st.lists(st.tuples(st.integers(1, 100), st.integers(1, 100)), min_size=1, max_size=3))
def test_lengths_and_mail_add_up_wherever_the_pages_end(spans):
    looks = "".join("." * up + "x" * down for up, down in spans) + "."
    outages = merge(looks, looks).outages
    assert sum(outage.out_s for outage in outages) == 10 * looks.count("x")
    assert sum(outage.times for outage in outages) == len(spans)
    pages = write(looks).pages.values()
    mail = [count_mail(pages, outage.since_unix_s, outage.until_unix_s, outage.routes) for outage in outages]
    assert sum(counts["spare"].total() for counts in mail) == looks.count("x")


def test_only_the_mail_of_the_period_and_its_routes_is_counted():
    pages = write("...xxxx...").pages.values()
    assert count_mail(pages, START_S + 30, START_S + 70, ["default"]) == {"spare": {1: 4}}
    assert count_mail(pages, START_S + 30, START_S + 70, ["partners"]) == {}


@pytest.mark.parametrize("known_from", [1, 100], ids=["same page", "next page"])
def test_a_reason_that_becomes_known_later_is_kept(known_from):
    outage_log = OutageLog({})
    for number in range(110):
        sight = Sight("down", f"refusal {number}" if number >= known_from else "")
        outage_log.record({Topic("host:main", Kind.FAILURE): sight}, START_S + 10 * number)
    (seen,) = convert_outage_log(outage_log.pages.values(), outage_log.last_look_s).sightings
    assert seen.faults[0].reason == f"refusal {known_from}"


def test_a_host_that_flaps_takes_bounded_room():
    outage_log = OutageLog({("default", "main"): (delays := Histogram())})
    for number in range(1800):
        delays.add(0.2)
        outage_log.record(DOWN if number % 2 else UP, START_S + number / 2)
    (page,) = outage_log.pages.values()
    assert len(page.spells) == 2
    assert len(page.slices) <= 150


def test_the_pages_of_an_earlier_release_tell_a_broken_link_from_an_outage_within_it():
    merged = merge("." + "x" * 24 + ".", "." * 15 + "xx" + "." * 9)
    assert list(map(outage_words.summarise, merged.outages)) == [
        "provider main was down for 20 s",
        "the link from mx1 to main was down for 4 min 0 s",
    ]
    assert merged.providers[0].unavailable_s == 20


def test_a_stored_hang_counts_only_until_its_last_failure():
    spells = [
        {"subject": "host:main", "kind": "watched", "since_s": 0, "until_s": 1000},
        {"subject": "host:main", "kind": "failure", "since_s": 100, "until_s": 614, "untested_s": 484}
        | {"has_ended": True, "recoveries": 1, "reasons": {"hanging": ""}},
    ]
    page = msgspec.convert({"since_s": 0, "until_s": 1000, "spells": spells}, Summary)
    merged = merge_sightings([NodeAnswer("mx1", convert_outage_log([page], 1000))], 0, 1000)
    assert outage_words.describe_course(merged.outages[0]) == "was hanging for at least 30 s"
    assert [(it.available_s, it.unavailable_s, it.unknown_s) for it in merged.providers] == [(486, 30, 484)]


def test_an_outage_ends_when_the_first_node_can_use_the_provider_again():
    down = {"subject": "host:main", "kind": "failure", "since_unix_s": 10, "ended": True}
    outage_logs = [pb.ListSightingsResponse(sightings=[down | {"until_unix_s": until_s}]) for until_s in (40, 42)]
    (outage,) = merge_sightings(list(map(NodeAnswer, "ab", outage_logs, strict=True)), 0, 100).outages
    assert (outage.until_unix_s, outage.out_s) == (40, 30)


def test_the_outages_that_hurt_mail_come_first():
    outages = [
        pb.Outage(subject="host:a", meanwhile=[{"delay_counts": [9]}]),
        pb.Outage(subject="host:b"),
        pb.Outage(subject="host:c", afterwards=[{"delay_counts": [0, 0, 0, 0, 7, 2]}]),
        pb.Outage(subject="host:d", stopped_unix_s=[10, 20], waiting_max=3),
    ]
    assert list(map(outage_words.describe_harm, outage_words.sort_by_harm(outages))) == [
        "mail stopped: 3 deliveries or more waited",
        "mail was late: 2 recipients waited over 10 s",
        "mail kept flowing",
        "no mail delivered meanwhile",
    ]


def test_a_provider_that_has_swallowed_mail_is_the_worst_outage():
    stopped = pb.Outage(subject="host:a", waiting_max=3)
    swallowed = pb.Outage(subject="host:b", faults=[{"state": "set-aside"}], meanwhile=[{"delay_counts": [9]}])
    worst, _ = outage_words.sort_by_harm([stopped, swallowed])
    assert outage_words.describe_harm(worst) == "earlier mail may be lost"
    worst.waiting_max = 2
    assert outage_words.describe_harm(worst) == "earlier mail may be lost; mail stopped: 2 deliveries or more waited"


def see(since_s, until_s, subject="host:main", kind="failure", **fields):
    return pb.Sighting(subject=subject, kind=kind, since_unix_s=since_s, until_unix_s=until_s, ended=True, **fields)


def merge_watchers(**failures):
    watched = see(0, 1000, kind="watched")
    answers = [NodeAnswer(name, pb.ListSightingsResponse(sightings=[watched, *own])) for name, own in failures.items()]
    return merge_sightings(answers, 0, 1000)


@pytest.mark.parametrize("fields", [{}, {"is_compared": True, "unheard": ["b"]}], ids=["earlier release", "cut off"])
def test_the_probes_of_an_unheard_node_do_not_disprove_a_fault_that_only_mail_shows(fields):
    merged = merge_watchers(a=[see(50, 360, untested_s=10, **fields)], b=[])
    assert list(map(outage_words.name_subject, merged.outages)) == ["provider main"]
    assert merged.providers[0].unavailable_s == 300


def test_a_node_with_a_broken_link_is_not_named_as_unaffected():
    merged = merge_watchers(a=[see(100, 200, is_compared=True)], b=[see(30, 300, own_since_unix_s=30)])
    assert list(map(outage_words.describe_witnesses, merged.outages)) == ["seen by a", "seen by b, but not by a"]


@pytest.mark.parametrize(("stopped_until_s", "period"), [(700, []), (800, [150, 800])])
def test_a_long_outage_has_no_stop_between_two_others_that_stopped_mail(stopped_until_s, period):
    spare = see(20, 800, "host:spare", stopped_unix_s=[150, stopped_until_s], waiting_max=4, routes=["default"])
    first = see(150, 200, stopped_unix_s=[150, 200], waiting_max=2, routes=["default"])
    second = see(600, 700, stopped_unix_s=[600, 700], waiting_max=4, routes=["default"])
    outages = merge_watchers(a=[spare, first, second]).outages
    assert [outage.stopped_unix_s for outage in outages] == [[600, 700], [150, 200], period]


def test_each_outage_during_a_stop_says_that_mail_stopped():
    stop = {"stopped_unix_s": [150, 200], "waiting_max": 4, "routes": ["default"]}
    seen = [see(100, 200, **stop), see(150, 200, "host:spare", **stop), see(90, 200, "node:c"), see(20, 30, "node:d")]
    outages = outage_words.sort_by_harm(merge_watchers(a=seen, b=seen).outages)
    assert outages[0].subject == "host:spare"
    assert [outage_words.describe_harm(outage, outages) for outage in outages] == [
        "mail stopped: the nodes' peak queues add up to 8 deliveries",
        "mail stopped: the nodes' peak queues add up to 8 deliveries",
        "not the reason why mail stopped",
        "no mail delivered meanwhile",
    ]


def test_witnesses_and_missing_nodes_are_named():
    (outage,) = merge(".xx.", "....", "....").outages
    assert outage_words.summarise(outage) == "the link from mx1 to main was down for 20 s"
    assert outage_words.describe_witnesses(outage) == "seen by mx1, but not by mx2, mx3"
    old = NodeAnswer("mx4", failure=Failure.CLOSED, reason="it runs an older release")
    assert merge_sightings([old], 0, 1).missing == {"mx4": "it runs an older release"}


@pytest.mark.parametrize(("since_s", "until_s"), [(2, 1), (-1, 1), (math.nan, 1), (1, math.inf)])
async def test_a_period_that_cannot_be_is_refused(folder, since_s, until_s):
    calls = Calls(FakeView(folder, make_identity(folder)))
    period = {"since_unix_s": since_s, "until_unix_s": until_s}
    for method, fields in {
        "ListOutages": period,
        "ListSightings": period,
        "GetDelivered": {"periods": [period]},
    }.items():
        with pytest.raises(CallError, match="a period must end after it begins"):
            await calls.answer(method, getattr(pb, f"{method}Request")(**fields))


@pytest.mark.parametrize(
    ("nodes", "parts_s"),
    [
        ([".xx."], [10, 30]),
        ([".x...xx."], [10, 20, 50, 70]),
        ([".x...xx.", ".x...xx."], [10, 20, 50, 70]),
        ([".x.........x."], [10, 20, 110, 120]),
    ],
)
def test_a_joined_entry_keeps_the_times_of_its_faults(nodes, parts_s):
    (outage,) = merge(*nodes).outages
    assert [at_s - START_S for at_s in outage.parts_unix_s] == parts_s
