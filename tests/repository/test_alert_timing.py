"""The alerts agree with the notices: they wait as long, and none ends while its trouble gets worse."""

import json
import subprocess

import pytest

from smtp_edge.base.monitoring.causes import Variant
from smtp_edge.features.notify.incidents import PENDING_BY_CAUSE_S, PENDING_BY_VARIANT_S
from tests.repository.monitoring_files import MONITORING, PROMTOOL

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(PROMTOOL is None, reason="needs promtool (Debian's prometheus)"),
]

RATE_LIMIT = 'smtpmesh_finding_rate_limit{instance="mx1",subject="ses"}'
UP = 'up{job="smtpmesh",instance="mx1"}'
HOST_UP = 'smtpmesh_next_hop_up{instance="mx2",next_hop="host:ses",name="ses"}'
FIRING = 'ALERTS{alertstate="firing"}'


def finding(cause, subject, level="warning"):
    return f'smtpmesh_finding{{instance="mx1",cause="{cause}",subject="{subject}",level="{level}"}}'


def span(series, first, last, value=1):
    """Return a series that exists from one minute to another."""
    return {"series": series, "values": "_ " * first + f"{value}x{last - first} stale"}


def expect(minute, count, query=FIRING):
    samples = [{"labels": "{}", "value": count}] if count else []
    return {"eval_time": f"{minute}m", "expr": f"count({query})", "exp_samples": samples}


def check(tmp_path, cases):
    """Run promtool on cases, each of which is a name, the series and the expectations."""
    tests = [
        {"name": name, "interval": "1m", "input_series": series, "promql_expr_test": expected}
        for name, series, expected in cases
    ]
    whole = {"rule_files": [str(MONITORING / "alerts.yml")], "evaluation_interval": "1m", "tests": tests}
    (tmp_path / "test.yml").write_text(json.dumps(whole))
    done = subprocess.run([str(PROMTOOL), "test", "rules", tmp_path / "test.yml"], capture_output=True, check=False)
    assert done.returncode == 0, (done.stdout + done.stderr).decode()


def test_a_cause_for_which_notices_wait_longer_waits_as_long(tmp_path):
    waits = [([finding(cause, "ses")], wait_s) for cause, wait_s in PENDING_BY_CAUSE_S.items()]
    waits.append(([finding("exit-refusing", "ses"), RATE_LIMIT], PENDING_BY_VARIANT_S[Variant.RATE]))
    waits.append(([finding("exit-refusing", "ses"), RATE_LIMIT, HOST_UP], PENDING_BY_VARIANT_S[Variant.RATE]))
    cases = [
        (names[0], [span(name, 0, 70) for name in names], [expect(int(wait_s / 60) - 1, 0), expect(65, 1)])
        for names, wait_s in waits
    ]
    check(tmp_path, cases)


def test_no_alert_ends_while_its_trouble_gets_worse_and_all_end_with_it(tmp_path):
    """The first series hold until minute 69, and the others from then until minute 90."""
    paused = finding("exit-refusing", "ses")
    steps = {
        "no way out": ([paused], [finding("exit-refusing", "ses", "critical")]),
        "down everywhere": ([finding("exit-down", "ses"), HOST_UP], [finding("exit-down", "ses")]),
        "a restart of another node": ([paused], [paused, HOST_UP]),
        "from a rate to a pause": ([paused, RATE_LIMIT], [paused]),
        "from slow to down": ([finding("throttled", "ses")], [finding("exit-down", "ses")]),
        "a full disk": ([finding("low-headroom", "mx1")], [finding("overloaded", "mx1", "critical")]),
        "a certificate": ([finding("cluster-certificate", "ca")], [finding("cluster-certificate", "ca", "critical")]),
        "a reboot": ([finding("mail-certificate", "smtp")], [UP]),
        "a crash": ([finding("overloaded", "mx1", "critical")], [UP]),
    }
    unbroken = f"count_over_time({FIRING}[20m30s]) == 21"
    cases = []
    for name, (before, after) in steps.items():
        series = [span(item, 0, 90 if item in after else 69) for item in before]
        series += [span(item, 70, 90, value=int(item != UP)) for item in after if item not in before]
        cases.append((name, series, [expect(89, 1, unbroken), expect(92, 0)]))
    check(tmp_path, cases)


def test_a_critical_alert_ends_when_its_finding_is_a_warning_again(tmp_path):
    series = [span(finding("quota", "ses", "critical"), 0, 9), span(finding("quota", "ses"), 10, 20)]
    critical = 'ALERTS{alertstate="firing",severity="critical"}'
    check(tmp_path, [("quota", series, [expect(9, 1, critical), expect(11, 0, critical)])])
