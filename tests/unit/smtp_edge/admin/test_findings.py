"""Every cause of a finding has the same subject and level in every view, and an entry on the on-call page."""

import json
import re
import subprocess
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner
from prometheus_client import CollectorRegistry, generate_latest
from structlog.testing import capture_logs

from gossip.status import MemberState
from router.decision import HopState
from smtp_edge.admin.client import sample as console
from smtp_edge.admin.client.answers import Entry, Failure, NodeAnswer
from smtp_edge.admin.client.cluster import Cluster
from smtp_edge.admin.client.health import NodeState, merge_answers
from smtp_edge.admin.metrics.families import build_families
from smtp_edge.admin.metrics.sample import read_sample
from smtp_edge.base.monitoring.causes import CRITICAL, WARNING, Cause, Variant
from smtp_edge.base.monitoring.findings import DNS_SUBJECT, Finding
from smtp_edge.base.monitoring.stops import list_stops
from smtp_edge.cli import cli
from smtp_edge.control.health.facts import Bounds, Certificate, Exit, HealthInputs, Member, Route
from smtp_edge.control.health.judge import judge
from smtp_edge.tools.web.page_data import build_page
from smtpmesh.admin.v1 import admin_pb2 as pb
from tests.repository.monitoring_files import MONITORING, PROMTOOL, ROOT
from tests.unit.smtp_edge.admin.views import Served
from tests.unit.smtp_edge.cli.invocations import ask

NODE = "relay-a"
WORKS = Exit("spare")
DOWN, REFUSING, DRAINED = (Exit("out", state, "why") for state in (HopState.DOWN, HopState.REFUSING, HopState.DRAINING))
DEAD_DOMAIN = Route("mx:dead.test", [replace(DOWN, name="dead.test")], waiting=1, oldest_s=9000)
REFUSED_MAIL = Finding(Cause.MAIL_REFUSED, "", CRITICAL, "3 wait")
STRANDED = Finding(Cause.TAKEOVER_BLOCKED, "mx1", CRITICAL, "mail of mx1 is not taken over")
UNWRITTEN = Finding(Cause.QUEUE_FAILS, "", CRITICAL, "a state cannot be written")
NO_DNS = Finding(Cause.SERVER_OUT, DNS_SUBJECT, WARNING, "the DNS resolver is out")
Row = tuple[str, str, str]


def route(*exits: Exit, **fields: Any) -> dict[str, Any]:
    return {"routes": [Route("default", exits, **fields)]}


def three(state: MemberState = MemberState.UP, **odd: Any) -> dict[str, Any]:
    """Return three members, of which the first has the fields `odd`."""
    usual = Member("mx2", MemberState.UP, software="1", sections={"reply": "1", "sink": ""}, drains={"out": False})
    return {"members": [replace(usual, name="mx1", state=state, **odd), usual, replace(usual, name="mx3")]}


def clocks(*ahead_s: float) -> dict[str, Any]:
    """Return this node, and others whose clocks are ahead of its own by these times."""
    others = (Member(f"mx{number}", MemberState.UP, clock_ahead_s=it) for number, it in enumerate(ahead_s, 1))
    return {"members": [Member(NODE, MemberState.SELF), *others]}


def alone(*ages_s: float) -> dict[str, Any]:
    """Return this node and other members, which have been unreachable for these times."""
    lost = [Member(f"mx{at}", MemberState.UNREACHABLE, since_s=age_s) for at, age_s in enumerate(ages_s, 1)]
    return {"members": [Member(NODE, MemberState.SELF), *lost]}


JUDGED: list[tuple[Row, dict[str, Any]]] = [
    (("exit-down", "out", "warning"), route(DOWN, WORKS)),
    (("exit-down", "out", "warning"), route(DOWN, is_relayed=True)),
    (("exit-down", "out", "critical"), route(DOWN)),
    (("exit-down", "out", "critical"), route(DOWN, waiting=5, oldest_s=9000) | {"hosts": [DOWN]}),
    (("exit-refusing", "out", "warning"), route(REFUSING, WORKS)),
    (("exit-refusing", "out", "critical"), route(REFUSING, waiting=3) | {"problems": [REFUSED_MAIL]}),
    (("no-path", "default", "critical"), route()),
    (("no-path", "default", "critical"), route(is_optional=True, waiting=1)),
    (("domain-unreachable", "dead.test", "note"), {"routes": [DEAD_DOMAIN], "domains_lost": 2}),
    (("direct-delivery-fails", "mx", "critical"), {"routes": [DEAD_DOMAIN], "domains_lost": 3}),
    (("server-out", DNS_SUBJECT, "critical"), {"routes": [DEAD_DOMAIN], "domains_lost": 3, "problems": [NO_DNS]}),
    (("mail-waits", "default", "note"), route(WORKS, waiting=1, oldest_s=60)),
    (("mail-waits", "default", "warning"), route(WORKS, waiting=1, oldest_s=3600)),
    (("damaged-mail", NODE, "warning"), {"damaged": 1}),
    (("events-wait", "delivery-events", "warning"), {"routes": [Route("delivery-events", [DOWN], waiting=1)]}),
    (("overloaded", NODE, "critical"), {"is_overloaded": True, "headroom_permille": 0}),
    (("overloaded", NODE, "critical"), {"open_files": 768, "open_files_max": 768}),
    (("low-headroom", NODE, "warning"), {"headroom_permille": 400}),
    (("no-inodes", NODE, "warning"), {"free_inodes": 99}),
    (("no-inodes", NODE, "critical"), {"free_inodes": 0}),
    (("clocks-differ", "mx1", "warning"), clocks(7200, 0)),
    (("queue-fails", NODE, "critical"), {"trouble": "the disk fails", "is_overloaded": True}),
    (("queue-fails", NODE, "critical"), {"problems": [UNWRITTEN], "is_overloaded": True}),
    (("reload-refused", NODE, "warning"), {"reload_mistakes": ["a typo"]}),
    (("would-not-start", NODE, "warning"), {"start_mistakes": ["a typo"]}),
    (("reload-refused", NODE, "warning"), {"reload_mistakes": ["a typo"], "start_mistakes": ["a typo"]}),
    (("restart-needed", NODE, "warning"), {"needs_restart": ["node.name"]}),
    (("cluster-certificate", "mx2", "warning"), {"certificates": [Certificate("mx2", 20, "ends")]}),
    (("mail-certificate", "smtp", "critical"), {"certificates": [Certificate("smtp", 6, "ends", is_for_mail=True)]}),
    (("node-unreachable", "mx1", "warning"), three(MemberState.UNREACHABLE, software="0")),
    (("cut-off", NODE, "warning"), alone(5, 5)),
    (("cut-off", NODE, "critical"), alone(5, 5) | {"problems": [STRANDED]}),
    (("node-stopped", "mx1", "warning"), three(MemberState.LEFT, waiting=2)),
    (("node-stopped", "mx1", "warning"), three(MemberState.LEFT, since_s=300)),
    (("link-down", "mx1", "warning"), three(since_s=20, link_down_s=20)),
    (("link-down", "mx1", "note"), three(MemberState.REACHABLE, since_s=20, link_down_s=20)),
    (("link-down", "mx1", "note"), three(since_s=20, link_down_s=20, takes_transit=False)),
    (("link-down", "mx1", "critical"), three(since_s=20, link_down_s=20) | route(behind=["mx1"])),
    (("duplicate-key", "mx1", "critical"), three(is_duplicate=True)),
    (("duplicate-name", "mx1", "warning"), {"members": [Member("mx1", MemberState.UP)] * 2}),
    (("configuration-differs", "reply", "warning"), three(sections={"reply": "2"})),
    (("configuration-differs", "reply", "note"), three(sections={"reply": "2"}) | {"is_operated_alone": True}),
    (("configuration-differs", "sink", "note"), three(sections={"sink": "2"})),
    (
        ("sink-not-alone", "lists", "warning"),
        {"members": [Member(name, MemberState.UP, sections={"alone 1": "lists"}) for name in ("mx1", "mx2")]},
    ),
    (("drains-differ", "out", "warning"), three(drains={"out": True})),
    (("versions-differ", "version", "note"), three(software="2")),
    (("one-copy", NODE, "warning"), {"missing_copies": "no copy"}),
    (("takeover-unclear", NODE, "critical"), {"asks_for_heirs": True}),
    (("takeover-unclear", NODE, "critical"), {"asks_for_heirs": True, "missing_copies": "no copy"}),
    (("draining", NODE, "note"), three() | {"drained_by": "sue"}),
    (("host-drained", "out", "note"), route(DRAINED) | {"hosts": [DRAINED]}),
    (("host-drained", "out", "critical"), route(DRAINED, waiting=1) | {"hosts": [DRAINED]}),
    (("pinned", "default", "note"), route(WORKS) | {"pins": {"default": "spare"}}),
    (("pinned", "default", "critical"), route(is_relayed=True, pinned_peer="mx2", waiting=1, oldest_s=60)),
    (("node-unreachable", "mx1", "critical"), three(MemberState.UNREACHABLE) | {"problems": [STRANDED]}),
    (("node-stopped", "mx1", "critical"), three(MemberState.LEFT, waiting=2) | {"problems": [STRANDED]}),
]
"""Facts, each with the only finding that follows from them."""
OF_COMMANDS = {Cause.QUEUE_LONG, Cause.NOT_ASKED}
"""The causes that depend on who asks, and so are in no metric or log."""
REPORTED = [cause for cause in Cause if cause not in OF_COMMANDS.union(row[0] for row, _ in JUDGED)]
TABLE = JUDGED + [((str(it), "x", it.level.word), {"problems": [Finding(it, "x", it.level, "it")]}) for it in REPORTED]


def identify(findings: Any) -> list[Row]:
    return [(it["cause"], it["subject"], it["level"].lower()) for it in findings]


def scrape(served: Served) -> str:
    families = list(build_families(served.run(read_sample(served.view))))
    registry = CollectorRegistry()
    registry.register(type("Fixed", (), {"collect": lambda _: families})())
    return generate_latest(registry).decode()


@pytest.mark.slow
def test_every_cause_is_the_same_in_health_status_the_console_the_metrics_and_the_log(served: Served) -> None:
    with Cluster([Entry(served.address)]) as cluster:
        cluster.ask = lambda ask, **_: cluster.ask_entries(ask)  # the other members do not exist
        for row, fields in TABLE:
            served.view.findings._read_facts = lambda fields=fields: HealthInputs(name=NODE, **fields)
            served.view.findings._known.clear()
            with capture_logs() as lines:
                result, status = ask(served, "health", "--json"), ask(served, "status").stdout
                page, metrics = build_page(console.read_sample(cluster), {}), scrape(served)
            health = json.loads(result.stdout)
            labelled = re.findall(r'smtpmesh_finding\{cause="(.*)",level="(.*)",subject="(.*)"\} 1', metrics)
            views = {
                "health": identify(health["findings"] + health["noted"]),
                "status": [
                    (c, s, level) for level, c, s in re.findall(r"(\w+) ([a-z-]+) \((.*)\) reported since ", status)
                ],
                "console": identify(page["findings"]),
                "metrics": [(cause, subject, level) for cause, level, subject in labelled],
                "log": [(it["cause"], it["subject"], it["severity"]) for it in lines if it["event"] == "finding.began"],
            }
            assert views == {view: [row] for view in views}
            assert result.exit_code == ("note", "warning", "critical").index(row[2])
            assert f"`smtpmesh docs on-call#{row[0]}`" in " ".join(status.split())


@pytest.mark.release
@pytest.mark.slow
@pytest.mark.skipif(PROMTOOL is None, reason="needs promtool (Debian's prometheus)")
def test_every_warning_and_critical_finding_fires_one_alert_of_its_level_and_a_note_none(tmp_path: Path) -> None:
    tests = []
    for cause, subject, level in dict.fromkeys(row for row, _ in TABLE):
        labels = {"cause": cause, "subject": subject, "level": level}
        series = ",".join(f'{name}="{value}"' for name, value in labels.items())
        is_joined = cause.startswith("exit-") and level == "critical"  # alerts_test.yml shows that the summary has them
        expected = (
            f'{{severity="{level}"}}' if is_joined else f'{{cause="{cause}",subject="{subject}",severity="{level}"}}'
        )
        query = {
            "expr": 'count by (cause, subject, severity) (ALERTS{alertstate="firing"})',
            "eval_time": "70m",
            "exp_samples": [] if level == "note" else [{"labels": expected, "value": 1}],
        }
        inputs = [{"series": f'smtpmesh_finding{{instance="{at}",{series}}}', "values": "1x20"} for at in "ab"]
        tests.append({"interval": "4m", "input_series": inputs, "promql_expr_test": [query]})
    whole = {"rule_files": [str(MONITORING / "alerts.yml")], "evaluation_interval": "5m", "tests": tests}
    (tmp_path / "test.yml").write_text(json.dumps(whole))
    done = subprocess.run([str(PROMTOOL), "test", "rules", tmp_path / "test.yml"], capture_output=True, check=False)
    assert done.returncode == 0, (done.stdout + done.stderr).decode()


def test_the_on_call_page_has_an_entry_for_each_cause_and_no_other() -> None:
    assert re.findall(r"(?m)^### (.*)", (ROOT / "docs" / "on-call.md").read_text("utf-8")) == list(Cause)
    shown = CliRunner().invoke(cli, ["docs", Finding(Cause.QUOTA, "", WARNING, "").entry]).stdout
    assert (shown.startswith("### quota\n"), shown.count("###")) == (True, 1)


@pytest.mark.slow
def test_the_alerts_name_only_causes_that_exist_and_each_reported_cause_is_in_the_source() -> None:
    named = "|".join(re.findall(r'cause[=!]~?"([a-z|-]+)"', (MONITORING / "alerts.yml").read_text("utf-8")))
    assert set(named.split("|")) <= set(Cause)
    source = "".join(path.read_text("utf-8") for path in (ROOT / "smtp_edge").rglob("*.py"))
    assert [cause for cause in Cause if f"Cause.{cause.name}" not in source] == []


@pytest.mark.parametrize(
    "fields",
    [
        route(WORKS, waiting=900, oldest_s=30),
        route(is_optional=True),
        route(is_relayed=True),
        route(is_relayed=True, pinned_peer="mx2", is_pin_busy=True, waiting=900, oldest_s=30),
        three(),
        three(MemberState.LEFT, software="0", sections={"reply": "2"}, drains={"out": True}),
        three(software=""),  # it has a session again, but its records have not arrived yet
        three(sections={}),
        clocks(30, -20),
        {"free_inodes": 100},
    ],
)
def test_ordinary_states_cause_no_finding(fields: dict[str, Any]) -> None:
    assert judge(HealthInputs(name=NODE, **fields)) == []


def test_a_difference_names_the_section_and_the_odd_node() -> None:
    (finding,) = judge(HealthInputs(name=NODE, **three(sections={"reply": "2"})))
    assert finding.text == "the section reply on mx1 differs from that on the other nodes"


@pytest.mark.parametrize(
    ("ahead_s", "text"),
    [
        ((-7200, 0), f"the clock of mx1 is 2.0 h behind that of {NODE}"),
        ((7200, 7201), f"the clock of {NODE} is 2.0 h behind that of mx1"),
        ((7200,), f"the clock of mx1 is 2.0 h ahead of that of {NODE}"),
        ((-7200,), f"the clock of {NODE} is 2.0 h ahead of that of mx1"),
    ],
)
def test_every_node_blames_the_same_clock(ahead_s: tuple[float, ...], text: str) -> None:
    assert [finding.text for finding in judge(HealthInputs(name=NODE, **clocks(*ahead_s)))] == [text]


def test_a_fault_of_the_state_of_gossip_is_a_warning() -> None:
    (finding,) = judge(HealthInputs(name=NODE, gossip_state_fault="it is damaged"))
    assert (finding.key, finding.level) == ("state-file:gossip.state", WARNING)


def test_a_state_file_that_cannot_be_written_is_a_part_of_a_failing_disk() -> None:
    unwritten = Finding(Cause.STATE_FILE, "quotas.json", WARNING, "quotas.json cannot be written")
    (finding,) = judge(HealthInputs(name=NODE, trouble="the disk fails", problems=[unwritten]))
    assert (finding.cause, finding.text) == ("queue-fails", "the disk fails; quotas.json cannot be written")


def test_waiting_events_are_shown_with_the_answer_of_their_endpoint() -> None:
    endpoint = Exit("delivery-events", HopState.REFUSING, "HTTP 410")
    (finding,) = judge(HealthInputs(name=NODE, routes=[Route("delivery-events", [endpoint], waiting=1, oldest_s=9)]))
    assert finding.text == "delivery events have waited 9 s for their endpoint: HTTP 410"


def test_mail_that_is_not_taken_over_is_an_effect_of_the_dead_relay_even_if_that_is_a_first_worker() -> None:
    (finding,) = judge(HealthInputs(name=NODE, members=[Member("mx1-1", MemberState.UNREACHABLE)], problems=[STRANDED]))
    assert (finding.critical, finding.text) == (True, "unreachable: mx1-1; mail of mx1 is not taken over")


@pytest.mark.parametrize(
    ("ages_s", "keys"),
    [
        ((5,), ["node-unreachable:mx1"]),
        ((60, 5), ["node-unreachable:mx1", "node-unreachable:mx2"]),
        ((60, 5, 5), ["node-unreachable:mx1", f"cut-off:{NODE}"]),
    ],
)
def test_only_nodes_that_were_lost_together_are_one_finding(ages_s: tuple[float, ...], keys: list[str]) -> None:
    assert [finding.key for finding in judge(HealthInputs(name=NODE, **alone(*ages_s)))] == keys


def report_finding(finding: pb.Finding) -> NodeState:
    status = pb.GetStatusResponse(findings=[finding], has_findings=True)
    return NodeState(status, pb.GetQueueResponse(), pb.GetRoutesResponse())


def test_an_isolated_node_reports_one_finding_and_not_one_for_each_unreachable_node() -> None:
    told = pb.Finding(cause="cut-off", subject="a", level="warning", since="2026-03-01T12:00:00Z")
    own = NodeAnswer("a", report_finding(told), local=True)
    report = merge_answers([own, *(NodeAnswer(name, failure=Failure.SILENT, required=False) for name in "bc")])
    assert [(it.key, it.level.word) for it in report.findings] == [("cut-off:a", "warning")]


def test_nodes_behind_one_that_is_away_are_not_reported_as_dead() -> None:
    told = pb.Finding(cause="node-unreachable", subject="hq", level="warning", since="2026-03-01T12:00:00Z")
    told.hides.append("gw1")
    silent = (NodeAnswer(name, failure=Failure.SILENT) for name in ("hq", "gw1", "other"))
    report = merge_answers([NodeAnswer("a", report_finding(told), local=True), *silent])
    assert [it.subject for it in report.findings] == ["hq", "other"]


def test_the_mail_of_nodes_that_blame_different_causes_is_added_up():
    def answer(name, waiting, cause):
        fields = {"level": "critical", "routes": ["default"], "since": "2026-03-01T12:00:00Z"}
        state = report_finding(pb.Finding(cause=cause, subject="out", waiting=waiting, **fields))
        state.status.findings.add(cause="exit-down", subject="main", waiting=0 if name == "b" else waiting, **fields)
        return NodeAnswer(name, state)

    report = merge_answers([answer("a", 11, "host-drained"), answer("b", 9, "exit-refusing")])
    assert [stop.waiting for stop in list_stops(report.findings)] == [20]


def test_the_log_has_the_beginning_each_change_of_level_and_the_end(served: Served) -> None:
    with capture_logs() as lines:
        for fields in (route(DOWN, WORKS), route(DOWN, WORKS), route(DOWN), route(WORKS)):
            served.view.findings._read_facts = lambda fields=fields: HealthInputs(name=NODE, **fields)
            served.view.findings.current(Bounds(waiting_warning=0))
    expected = [("finding.began", "warning"), ("finding.began", "critical"), ("finding.ended", None)]
    assert [(line["event"], line.get("severity")) for line in lines] == expected


def test_the_findings_of_several_nodes_are_merged() -> None:
    worse = pb.Finding(cause="exit-down", subject="out", level="critical", waiting=3, since="2026-03-01T12:00:00Z")
    first = report_finding(worse)
    told = pb.Finding(cause="exit-down", subject="out", level="warning", waiting=2, since="2026-03-01T12:00:00Z")
    answers = [NodeAnswer("a", first), NodeAnswer("b", report_finding(told)), NodeAnswer("c", failure=Failure.CLOSED)]
    report = merge_answers(answers)
    assert [(it.key, it.level.word, it.nodes, it.waiting) for it in report.findings] == [
        ("exit-down:out", "critical", ("a", "b"), 5),
        ("not-asked:c", "unknown", ("c",), 0),
    ]


@pytest.mark.parametrize("odd", [{"since_s": 19}, {"link_down_s": 19}, {"is_draining": True}, {"is_overloaded": True}])
def test_a_link_is_not_blamed_while_its_peer_may_be_the_cause(odd: dict[str, Any]) -> None:
    assert judge(HealthInputs(name=NODE, **three(**{"since_s": 60, "link_down_s": 60} | odd))) == []


@pytest.mark.parametrize(
    ("facts", "text"),
    [
        ({"is_overloaded": True}, "takes no mail: 900 undelivered messages (on a-1)"),
        ({"headroom_permille": 400}, "headroom 40 %: 900 undelivered messages (on a-1)"),
        ({"open_files": 768, "open_files_max": 768}, "768 open files (on a-1): clients are refused"),
        ({"asks_for_heirs": True}, "sends no older mail until"),
    ],
)
def test_the_text_of_an_idle_or_busy_worker_is_true_for_its_machine(facts: dict[str, Any], text: str) -> None:
    members = [Member("a-1", MemberState.SELF, machine="a")]
    (finding,) = judge(HealthInputs(name="a-1", members=members, scarce="900 undelivered messages", **facts))
    assert (finding.subject, finding.text[: len(text)]) == ("a", text)


def test_refused_mail_is_not_blamed_on_one_of_two_hosts_by_chance() -> None:
    refusing = [Finding(Cause.SENDER_REFUSED, name, WARNING, "refuses a sender") for name in "ab"]
    findings = judge(HealthInputs(name=NODE, problems=[*refusing, REFUSED_MAIL]))
    assert {finding.subject: finding.level for finding in findings} == {NODE: CRITICAL, "a": WARNING, "b": WARNING}


@pytest.mark.parametrize(("fault", "advice"), [("", "Open the ports of hq-2"), ("refused", "add hq to mesh.no_direct")])
def test_closing_the_link_to_a_machine_is_advised_only_if_no_worker_is_reachable(fault: str, advice: str) -> None:
    second = Member("hq-2", MemberState.UP, machine="hq", since_s=60, link_fault="refused", link_down_s=60)
    first = replace(second, name="hq-1", link_fault=fault, link_down_s=60 if fault else 0)
    (finding,) = judge(HealthInputs(name=NODE, members=[first, second]))
    assert advice in finding.advice


@pytest.mark.parametrize("has_firewall", [False, True])
@pytest.mark.parametrize("variant", [Variant.USUAL, Variant.NEVER_ANSWERED])
def test_a_server_that_has_never_answered_names_the_link_in_a_mesh(variant: Variant, has_firewall: bool) -> None:
    outage = Finding(Cause.SERVER_OUT, "the mail store", WARNING, "the mail store is out", variant=variant)
    (finding,) = judge(HealthInputs(name=NODE, problems=[outage], **three(names_closed_links=has_firewall)))
    assert (f"the link from {NODE} to it" in finding.text) == (has_firewall and variant is Variant.NEVER_ANSWERED)
