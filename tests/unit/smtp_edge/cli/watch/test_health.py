"""`health` as a monitoring plugin, and `status --wait`, against a real admin server."""

import json
from collections.abc import Iterator
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from structlog.testing import capture_logs

from gossip.linkstate import WaitingMail
from gossip.pki.expiry import CertificateEnd, CertificateKind
from gossip.status import MemberState, MemberStatus
from router.decision import AttemptOutcome, Hop, OutcomeKind
from smtp_edge.base.monitoring.causes import CRITICAL, WARNING, Cause
from smtp_edge.config.own_classes import EVENTS_CLASS
from smtp_edge.core.queue.entry import RestoredMail
from smtp_edge.core.queue.sql.store import DatabaseStore
from tests.support.simulation.example_meshes import refuse
from tests.unit.smtp_edge.admin import views
from tests.unit.smtp_edge.admin.views import PEER, Served
from tests.unit.smtp_edge.cli.invocations import ask, cells, show
from tests.unit.smtp_edge.core.queue.builders import build_deferral, build_new, hold

BOTH_DOWN = (
    "relay-a: no way out for default, partners (1 waiting); "
    "cause 1: a is down at a.example:25: connect-failed; cause 2: b is down at b.example:25: connect-failed | "
)


@pytest.fixture(autouse=True)
def quiet() -> Iterator[None]:
    with capture_logs():
        yield


@pytest.fixture
def well(served: Served, monkeypatch: pytest.MonkeyPatch) -> Served:
    """All members are reachable, and have the same routes."""
    info = served.view._info
    monkeypatch.setattr(served.view, "_info", lambda name, number, **_: info(name, number))
    members = [replace(member, state=MemberState.UP) for member in served.view.members()[1:]]
    monkeypatch.setattr(served.view, "members", lambda: (views.FakeView.members(served.view)[0], *members))
    served.run(served.view.overload.measure())
    return served


def check(served: Served, *words: str) -> tuple[int, str]:
    result = ask(served, "health", *words)
    return result.exit_code, result.stdout.strip()


def fail(served: Served, hop: str) -> None:
    """Let a host fail that has worked. One that has answered only the peer would be a closed link."""
    engine, now = served.view.engine, served.view.now()
    engine.record(AttemptOutcome(Hop.parse(hop), OutcomeKind.ACCEPTED, now, message="first"), "default", now)
    for number in range(6):
        outcome = AttemptOutcome(Hop.parse(hop), OutcomeKind.CONNECT_FAILED, now, message=f"m{number}")
        engine.record(outcome, "default", now)


def put(served: Served, age: timedelta = timedelta()) -> None:
    served.run(served.view.store.put(build_new(received_at=datetime.now(UTC) - age), claim=False))
    served.view.engine.backlogs.set_own("default", 1)


def test_a_node_that_is_well_is_ok_with_performance_data(well: Served) -> None:
    code, line = check(well)
    assert code == 0
    text, _, data = line.partition(" | ")
    assert text == "SMTPMESH OK - relay-a: 0 waiting, no problems"
    assert data == ("waiting=0 deferred=0 held=0 damaged=0 oldest=0s headroom=100% accepted=7c relayed=1c members=3")


@pytest.mark.parametrize(("level", "code", "word"), [(CRITICAL, 2, "CRITICAL"), (WARNING, 1, "WARNING")])
def test_a_problem_that_a_part_reports_is_shown_until_it_is_cleared(well: Served, level, code, word) -> None:
    well.view.problems.show(Cause.TAKEOVER_BLOCKED, "b", "cannot take over the mail of b", level=level)
    found, line = check(well)
    assert (found, line.partition(" | ")[0]) == (code, f"SMTPMESH {word} - relay-a: cannot take over the mail of b")
    assert "problem    cannot take over the mail of b" in ask(well, "status").stdout
    well.view.problems.clear(Cause.TAKEOVER_BLOCKED, "b")
    assert check(well)[0] == 0


@pytest.mark.parametrize(
    ("hop", "start"),
    [
        ("host:b", "SMTPMESH WARNING - relay-a: b is down at b.example:25: connect-failed | "),
        (
            "host:a",
            "SMTPMESH CRITICAL - relay-a: a is down at a.example:25: connect-failed (no way out for partners) |",
        ),
    ],
)
def test_an_exit_that_is_down_is_critical_if_a_route_has_no_other(well: Served, hop: str, start: str) -> None:
    fail(well, hop)
    assert check(well)[1].startswith(start)


def test_a_host_that_refuses_mail_is_named_once_with_its_reply(well: Served) -> None:
    refuse(well.view.engine, "a", "default", well.view.now())
    finding = "a refuses mail: 550 no (about account) (no way out for partners)"
    assert check(well)[1].startswith(f"SMTPMESH CRITICAL - relay-a: {finding} | ")


def test_a_host_that_refuses_logins_is_named_with_its_reply(well: Served) -> None:
    engine, now = well.view.engine, well.view.now()
    engine.record(AttemptOutcome(Hop.parse("host:b"), OutcomeKind.LOGIN_REFUSED, now, reason="535 no"), "default", now)
    assert check(well)[1].startswith("SMTPMESH WARNING - relay-a: b refuses mail: 535 no | ")


def test_events_without_an_endpoint_are_a_warning_and_are_not_counted_as_mail(well: Served) -> None:
    well.run(well.view.store.put(build_new(EVENTS_CLASS, received_at=datetime.now(UTC)), claim=False))
    code, line = check(well, "--crit-waiting", "1")
    assert code == 1
    assert line.startswith("SMTPMESH WARNING - relay-a: delivery events have waited ")
    assert " for their endpoint | waiting=0 deferred=0 " in line
    assert "0 waiting, 0 held, 1 with delivery events (" in show(well, "queue")


def test_mail_without_a_way_out_is_critical(well: Served) -> None:
    for hop in ("host:a", "host:b"):
        fail(well, hop)
    well.view.engine.peer_session(PEER, False, well.view.now())
    put(well)
    code, line = check(well)
    assert code == 2
    assert BOTH_DOWN in line
    assert show(well, "status").count("no way out") == 1


def test_causes_that_the_status_line_has_no_room_for_follow_in_full_with_their_next_step(well: Served) -> None:
    texts = {name: f"{name} refuses mail: 554 {'very ' * 40}paused" for name in "abcde"}
    for name, text in texts.items():
        well.view.problems.show(Cause.EXIT_REFUSING, name, text)
    _, shown = check(well)
    assert "2 more" in shown
    assert [shown.count(text) for text in texts.values()] == [1] * 5
    assert shown.endswith("and test: smtpmesh send YOUR-ADDRESS --via e")


def test_mail_that_matches_no_route_is_critical(well: Served) -> None:
    well.run(well.view.store.put(build_new("unroutable:gone.test"), claim=False))
    code, line = check(well)
    assert code == 2
    assert "(no way out for unroutable:gone.test; 1 waiting) | " in line


def test_deferred_mail_without_a_way_out_stays_critical(well: Served) -> None:
    """It waits on disk, and does not count for routing."""
    for hop in ("host:a", "host:b"):
        fail(well, hop)
    well.view.engine.peer_session(PEER, False, well.view.now())
    (claim,) = well.run(well.view.store.put(build_new("default", received_at=datetime.now(UTC)))).claims
    well.run(well.view.store.settle([build_deferral(claim, 5)]))
    well.view.engine.backlogs.set_own("default", 0)
    code, line = check(well)
    assert code == 2
    assert BOTH_DOWN in line
    assert "route default: 1 waiting" in show(well, "routes")
    assert cells(show(well, "nodes"), "relay-a")[9] == "1"


def test_the_queue_command_reports_a_restore(well: Served) -> None:
    store, new = well.view.store, build_new(received_at=datetime.now(UTC))
    assert isinstance(store, DatabaseStore)
    assert store.runs is not None
    well.run(store.put(new, claim=False))
    well.run(store.runs.begin(1, RestoredMail(ended=3, waiting=2, held=1)))
    well.run(hold(store, new.entry.queue_id))
    assert "a backup was restored: 3 deliveries had ended since, 2 still waited, 1 held" in show(well, "queue")


def test_members_that_cannot_be_reached_are_a_warning(served: Served) -> None:
    served.run(served.view.overload.measure())
    code, line = check(served)
    assert code == 1
    assert "unreachable: relay-c" in line


def test_a_dead_node_is_named_with_the_mail_that_it_had(served: Served, monkeypatch: pytest.MonkeyPatch) -> None:
    """Its records have expired: what is known of it is what it said of its mail."""
    served.run(served.view.overload.measure())
    hour_ago = int(datetime.now(UTC).timestamp()) - 3600
    waiting = (WaitingMail("default", 40, hour_ago), WaitingMail("", 18, hour_ago))
    dead = MemberStatus("d" * 32, "relay-d", MemberState.UNREACHABLE, 7200, waiting=waiting)
    members = served.view.members()[:2]
    monkeypatch.setattr(served.view, "members", lambda: (*members, dead))
    code, line = check(served)
    assert code == 1
    assert "unreachable: relay-d (58 deliveries waited there)" in line
    row = cells(show(served, "nodes"), "relay-d")
    assert row == ["relay-d", "unreachable", "2.0 h", *"-----", "2.0 h", "58", "nobody"]


def test_a_cleanly_stopped_node_causes_no_finding(well: Served, monkeypatch: pytest.MonkeyPatch) -> None:
    own, peer, other = well.view.members()
    monkeypatch.setattr(well.view, "members", lambda: (own, peer, replace(other, state=MemberState.LEFT)))
    assert check(well)[0] == 0


def test_a_cloned_machine_is_critical(well: Served, monkeypatch: pytest.MonkeyPatch) -> None:
    own, peer, other = well.view.members()
    cloned = replace(other, duplicate_reporters=(PEER,))
    monkeypatch.setattr(well.view, "members", lambda: (own, peer, cloned))
    code, line = check(well)
    assert code == 2
    assert "two machines use the key of relay-c: stop one, and set it up as a new node" in line
    assert "relay-c: two machines use its key" in show(well, "nodes")


@pytest.mark.parametrize(("days", "code"), [(40, 0), (20, 1), (3, 2), (-2, 2)])
def test_a_certificate_that_ends_is_announced(well: Served, days: int, code: int) -> None:
    ends_at = datetime.now(UTC) + timedelta(days=days, hours=1)
    well.view.ends = (CertificateEnd(CertificateKind.OWN, "relay-a", ends_at),)
    found, line = check(well)
    assert found == code
    assert ("the certificate of relay-a" in line) == bool(code)
    assert ("the certificate of relay-a" in show(well, "status")) == bool(code)


def test_a_drain_is_a_note(well: Served) -> None:
    well.run(well.view.overrides.drain_node("sue"))
    code, line = check(well)
    assert (code, "no problems; note: draining, by sue" in line) == (0, True)


def test_a_disk_that_fails_is_critical(well: Served) -> None:
    well.view.trouble = "the queue's disk fails: disk I/O error"
    well.run(well.view.overload.measure())
    code, line = check(well)
    assert code == 2
    assert line.startswith("SMTPMESH CRITICAL - relay-a: the queue's disk fails: disk I/O error | ")


@pytest.mark.parametrize(
    ("words", "code", "text"),
    [
        ((), 1, "the oldest delivery of default has waited for 2.0 h (2 waiting)"),
        (("--warn-waiting", "3", "--warn-oldest", "3h"), 0, "no problems"),
        (("--warn-waiting", "2"), 1, "2 deliveries wait"),
        (("--warn-waiting", "1", "--crit-waiting", "2"), 2, "2 deliveries wait"),
        (("--warn-oldest", "3h"), 0, "no problems"),
        (("--warn-oldest", "2h"), 1, "has waited for 2.0 h"),
        (("--crit-oldest", "30m"), 2, "has waited for 2.0 h"),
    ],
)
def test_options_set_the_thresholds_of_health(well: Served, words: tuple[str, ...], code: int, text: str) -> None:
    put(well, timedelta(hours=2))
    put(well)
    found, line = check(well, *words)
    assert found == code
    assert text in line


def test_a_node_that_does_not_answer_is_critical_and_bad_configuration_unknown(well: Served, tmp_path: Path) -> None:
    from click.testing import CliRunner

    from smtp_edge.cli import cli

    gone = CliRunner().invoke(cli, ["health", "--admin", f"unix:{tmp_path}/none.sock"])
    assert gone.exit_code == 2
    assert gone.stdout.startswith("SMTPMESH CRITICAL - no answer from unix:")
    lost = CliRunner().invoke(cli, ["health", "--config", str(tmp_path / "none.toml")])
    assert lost.exit_code == 3


def test_health_in_json_names_every_finding(well: Served) -> None:
    fail(well, "host:b")
    result = ask(well, "health", "--json")
    shown = json.loads(result.stdout)
    assert result.exit_code == 1
    assert (shown["status"], shown["node"]) == ("WARNING", "relay-a")
    assert [(it["level"], it["text"]) for it in shown["findings"]] == [
        ("WARNING", "b is down at b.example:25: connect-failed")
    ]
    assert shown["measured"]["headroom"] == 100


# -- status --wait -----------------------------------------------------------------------------------------------------


def test_waiting_ends_at_once_when_the_node_is_ready(well: Served, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(well.view, "stats", lambda: replace(views.STATS, sessions=8))
    result = ask(well, "status", "--wait")
    assert result.exit_code == 0
    assert "node       relay-a" in result.stdout


def test_waiting_names_what_is_missing_when_it_is_not_in_time(well: Served, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("smtp_edge.cli.watch.status.POLL_S", 0.01)
    monkeypatch.setattr(well.view, "started_at", views.NOW - 5)
    result = ask(well, "status", "--wait", "--timeout", "0.05s")
    assert result.exit_code == 75
    assert result.stderr == "smtpmesh: not ready after 0 s: 6 of 8 sessions with other nodes are up\n"
    assert result.stdout == ""


def test_a_node_is_ready_although_others_stay_away(well: Served) -> None:
    assert well.view.stats().sessions < well.view.stats().sessions_wanted
    assert ask(well, "status", "--wait", "--timeout", "5s").exit_code == 0


def test_counters_keep_all_their_digits(well: Served) -> None:
    well.view.counters.accepted = 12_345_678
    assert "accepted=12345678c" in check(well)[1]


@pytest.mark.slow
def test_text_of_remote_servers_stays_text_and_the_line_stays_short(well: Served) -> None:
    for number in range(100):
        well.view.problems.show(Cause.TAKEOVER_BLOCKED, f"|{number}", "554 blocked | load=9 \x1b[2J " + "ü" * 300)
    code, line = check(well)
    assert (code, line.count("|")) == (2, 1)
    line = line.partition("\n")[0]
    assert line.isprintable()
    assert len(line.encode()) < 1024
    assert "; and 20 more (--json lists all) | waiting=0" in line
    assert len(json.loads(check(well, "--json")[1])["findings"]) == 21
